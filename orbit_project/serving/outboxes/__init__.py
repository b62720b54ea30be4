"""The node's relay for the outboxes of Django projects. Start with `relay.py`.

The terms of `tasks_app.contract.outbox` apply.
"""
