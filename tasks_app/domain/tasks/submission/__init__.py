"""Accepts or refuses submitted tasks. Start with `submission.py`."""
