"""Orbit's version, the same for node, SDK and image (a test compares them)."""

from typing import Final

VERSION: Final = "1.0.0"
