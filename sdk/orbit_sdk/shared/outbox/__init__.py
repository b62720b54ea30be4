"""The relay, which carries the rows of a project's outbox to Orbit. Start with `relay.py`.

The SDK's commands and a server with ORBIT_OUTBOXES both run it (docs/internals/decisions/outbox.md). Each row has a
*destination*, which stands for the `TASKS` alias that it is meant for, and a relay works on one destination.

- An *entry* is the row of one call. A *command* is the row of a cancel, a signal or a change of a schedule. The
  commands of one task or schedule share a `reference`, and those of one transaction form a *group*.
- In each *round*, a relay sends a batch of entries, delivers the due commands, and erases sensitive arguments.
- In a *backlog*, at least a full batch of entries is due.
- A *tombstone* is a canceled entry that is sent anyway. It takes its idempotency key with a task that is canceled on
  arrival, so that a copy of the call in a stalled request is only a duplicate.
- An entry's `fairness_hash` identifies its queue in the high bits and its fairness key in the low bits. Its `burst`
  identifies its debounce group.
- A *tree* is a task together with its descendants.
"""
