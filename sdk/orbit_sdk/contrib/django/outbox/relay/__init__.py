"""Sends committed entries, cancels and signals to Orbit. Start with `relay.py`."""
