"""The node's relay for the outboxes of Django projects. Start with `relay.py`.

In each *round*, a relay sends a batch of *rows* (entries and commands), and erases the sensitive arguments of ended
tasks.
"""
