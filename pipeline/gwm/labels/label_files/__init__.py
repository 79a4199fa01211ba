"""The one parser of each format of label files. `annotations.py` draws masks from them, and `truth/` reads objects."""
