"""Decides when a worker stops, drains it, and lets its process exit.

To *drain* is to take no new tasks and finish the running ones. Start with `reasons.py` and `draining.py`.
"""
