"""The formats of `gwm export` that say when and where objects appear in videos. Begin with `times.py`."""
