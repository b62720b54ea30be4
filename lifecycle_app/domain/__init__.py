"""Lifecycle operations: create, delete, apply a report, deliver, recover and reconcile.

Rows are locked in this order: intents (by gid), their visible rows, weekly usage, storage nodes. Every function that
changes an intent locks it first, so all changes to one gid are serialised.

A transaction's `on_unknown` runs if the response to COMMIT is lost, so it must allow for a commit that took effect.
"""
