"""Hides the arguments of sensitive tasks. Start with `scopes.py`."""
