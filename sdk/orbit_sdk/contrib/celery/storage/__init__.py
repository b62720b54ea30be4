"""Reads and changes the tables in `models.py`, which replace Celery's broker and the memory of its workers.

Start with `stages.py`, the state machine of a delivery.
"""
