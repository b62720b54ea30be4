"""What the fork servers of `tests/support/python.py` import before they fork."""
