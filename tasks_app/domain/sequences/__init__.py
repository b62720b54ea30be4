"""Runs the tasks that share a sequence key one at a time, in order (docs/internals/decisions/keys.md).

Each task has a *place*, a row with its position. Every task *behind* the head is SCHEDULED for `NEVER_AT`. A head that
fails keeps its place and so *halts* the sequence, unless it has `sequence_continues`.

The core enters here:

    accept      `sequence_places`
    ledger      `sequences.Changes`
    reconcile   `sequences.require_turn`
"""
