"""Lifecycle operations: create, delete, apply a report, deliver, recover and reconcile.

Locks are taken in this order: intents (by gid), their rows, weekly usage, storage nodes. Every change locks its intent
first, so all changes to one gid are serialised.

A transaction's `on_unknown` runs if the response to COMMIT is lost, so it must allow for a commit that took effect.
`Opaque` hides a value from PostgreSQL's planner, which could otherwise choose a bad index. Tests kill the process at
`crash_points`.
"""
