"""The detector finds separate objects, each with a mask, a box and a confidence. See README.md beside this file."""
