"""Fits linear probes to still images, with or without example masks."""
