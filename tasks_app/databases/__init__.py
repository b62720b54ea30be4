"""Transactions, and a package for each database engine behind the interface in `backend.py`."""
