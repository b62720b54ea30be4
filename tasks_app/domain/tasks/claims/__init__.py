"""Chooses the next tasks for a worker and reserves them. Start with `claims.py`."""
