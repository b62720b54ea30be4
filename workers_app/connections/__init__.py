"""Serves a worker's connection. Start with `WorkerConnection`, and then `Session`.

Only the transactions run in threads; all other code runs on the event loop. A *late result* is a success that is
reported after the lease has ended. An application is *flooding* while it sends more requests than can wait. The
*principal* is the worker's credential with its permissions, and the *starter* is its identity as an attempt records it.
"""
