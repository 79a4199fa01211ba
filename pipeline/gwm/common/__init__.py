"""Helpers that several folders share: errors, console output, config loading, placement, Ray and torch setup."""
