"""Resolves UNKNOWN tasks without an operator (docs/internals/decisions/workflows.md).

A worker, the *respondent*, answers an inquiry with a *finding*, from a reconcile function or a completion record. An
inquiry's *subject* is its queue, handler and kind. It can be asked several times, and a `Call` identifies each time. It
is open while it has a `due_at`. Its `ending` is the final state that the task was about to get when the inquiry was
opened, and overrides a verdict's RETRY. The kind RESTORED asks whether a task ran before a backup was restored.
"""
