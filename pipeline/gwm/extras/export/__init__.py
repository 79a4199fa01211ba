"""Writes masks, flow and segmenters in the formats of other tools."""
