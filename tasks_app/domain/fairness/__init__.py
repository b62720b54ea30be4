"""Keeps the state of fairness keys: their settings, their limits and their rank in the queue.

Claims choose keys from `orbit_key_backlog`, which has a row for each *group* of a key's claimable tasks: those with the
same lane, handler and tier. They prefer the key with the lowest *share*: its *slots* (reserved and running tasks)
divided by its weight. Ties go to the earlier *turn* in the queue's round robin, whose current position is its *clock*.
The tasks without a key act as one key, None.

A key's *gate* has its limits and how much of them is used, and is *idle* if no slots are counted. While a limit, a
pause or a hold lets a key start no task, the key is *closed*, and the column `opens_at` makes claims skip it.
"""
