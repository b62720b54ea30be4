"""Applies the changes that time causes. Start with `sweeps.py`."""
