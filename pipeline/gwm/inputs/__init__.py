"""Where the bytes of an input lie, and how they are fetched: files, members of archives, and the web.

Nothing is decoded here; media/ does that, and calls the parsers of this folder in its sandbox.
"""
