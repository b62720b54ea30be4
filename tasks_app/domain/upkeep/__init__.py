"""Background upkeep of the database: measurements and consistency checks.

A *drift* is a difference between a stored counter and what it counts. An *observation* is one measurement of the whole
system, for `/metrics`. A *recheck* brings a sequence or resource key up to date at its `recheck_at`.

A server can count a queue's tasks in a row of its own, a *count part*. *Folding* adds the parts to the queue's row, and
*closing* also deletes them.

Claims choose fairness keys from *backlog rows* (`orbit_key_backlog`). There is one for each *group* of a key's
claimable tasks: those with the same lane, handler and tier. It has the key's *rank*: its *share* of the slots, and its
*turn* in a round robin.

A ready task's lane is OPEN if it needs no resource key, KEYED if a permit is free for it, and HELD if none
is.
"""
