"""Serves a worker's connection: its messages, the attempts that it owns and their database transactions.

`connection.py` has the socket, and `session.py` passes each message to the module that answers it. Only the
transactions run in threads; all other code runs on the event loop.
"""
