"""Runs Django tasks. `serving.py` assembles the worker, and `execution.py` runs one attempt."""
