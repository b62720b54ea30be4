"""Defines a Django task and its options, and turns a call into a submission. Start with `task.py`."""
