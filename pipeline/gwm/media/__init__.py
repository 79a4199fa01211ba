"""Decodes images and videos, and draws masks and flow for display."""
