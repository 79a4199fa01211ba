"""Where the bytes of an input lie, and how they are fetched: files, members of archives, and the web.

The parsers of their formats are here too; media/ calls them in its sandbox.
"""
