"""The relay, which carries the rows of a project's outbox to Orbit. Start with `Rounds`, and then `Cadence`.

The SDK's commands run it, and so does a server that is embedded or has ORBIT_OUTBOXES. A relay works on one
*destination*, which stands for a `TASKS` alias.

- The commands of one task or schedule share a `reference`, and those of one transaction form a *group*.
- In each *round*, a relay sends a batch of entries, delivers the due commands, and erases sensitive arguments.
- In a *backlog*, at least a full batch of entries is due.
- A canceled entry is sent anyway, as a *tombstone*. It takes the idempotency key, so that a copy of the call in a
  stalled request is only a duplicate.
- An entry's `request` is its submission, as JSON. Its `position`, or else its ID, is its order among the calls.
- An entry's `fairness_hash` identifies its queue in the high bits and its fairness key in the low bits. Its `burst`
  identifies its debounce group, in which releases before 2.0 let a newer entry *supersede* an older one.
- An entry of a sequence has a *place*: a row in another table, whose *digest* identifies the sequence.
- A *tree* is a task together with its descendants.
"""
