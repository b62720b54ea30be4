"""Resolves UNKNOWN tasks without an operator (docs/internals/decisions/workflows.md).

A worker answers an inquiry with a *finding*, from a reconcile function or a completion record. An inquiry can be asked
several times, and a `Call` identifies each time. It is open while it has a `due_at`. Its `ending` is not a record: it
is the final state that the task was about to get when the inquiry was opened. The kind RESTORED asks whether a task ran
before a backup was restored.
"""
