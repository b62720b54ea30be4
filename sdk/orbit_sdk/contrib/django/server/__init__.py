"""Finds the project's Orbit server (`connection.py`), or runs one (`development.py` and `production.py`)."""
