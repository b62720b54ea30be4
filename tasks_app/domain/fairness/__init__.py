"""Keeps the state of fairness keys, such as customer IDs, among which a queue shares its workers.

Claims choose keys from `orbit_key_backlog`, which has a row for each *group* of a key's claimable tasks: those with the
same lane, handler and tier. They prefer the key with the lowest *share*: its *slots* (reserved and running tasks)
divided by its weight. Ties go to the earlier *turn* in the queue's round robin, whose current position is its *clock*.
The tasks without a key act as one key, None. In a claim, such a row is a *backlog*, keys compete as *contenders*, and a
key's *allowance* is how many more tasks its limits permit.

A key's *gate* has its limits and how much of them is used, and is *idle* if no slots are counted. Its *budget* is the
token bucket of its start rate. While a limit, a pause or a hold lets a key start no task, the key is *closed*, and the
column `opens_at` makes claims skip it.

A *count part* is a row in which one server counts a queue's tasks, to avoid locking the queue's row.

The core enters here:

    ledger   `ledger_keys.LedgerKeys`
    claim    `key_candidates.read`
"""
