"""Reads videos, images and lists of them in a sandbox, and writes pictures and videos for people."""

from gwm_model.released import add_former_modules

add_former_modules(__name__)
