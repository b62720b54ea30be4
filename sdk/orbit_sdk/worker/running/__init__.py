"""Runs handlers in threads, coroutines and child processes. Start with `runners.py`, then `execution.py`."""
