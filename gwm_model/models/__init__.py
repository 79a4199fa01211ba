"""What a kind of model must give to gwm (`interface.py`), and the segmenter as such a kind.

The module of a kind imports torch only when it loads weights, because a rerun with nothing to do asks it too.
"""
