"""Resolves tasks whose outcome is UNKNOWN, by asking a worker or by an operator's decision.

To *reconcile* a task is to apply such a decision. A *late report* is an outcome that a worker sent after its lease had
expired. A task *needs a person* unless workers are being asked about its outcome.
"""
