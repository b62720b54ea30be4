"""Writes the messages that Celery publishes to the outbox. Start with `sending.py`.

`beat.py`, `transactions.py` and `workflow_ids.py` adapt Celery to a broker that is the project's database.
"""
