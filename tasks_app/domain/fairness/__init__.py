"""Keeps the state of fairness keys, such as customer IDs, among which a queue shares its workers.

Claims choose keys from `orbit_key_backlog`. It has a row, or *backlog*, for each *group* of a key's claimable tasks:
those with the same lane, handler and tier. Keys compete as *contenders*, and the lowest *share* wins: a key's
*slots* (reserved and running tasks) divided by its weight. Ties go to the earlier *turn* in the queue's round robin,
whose current position is its *clock*. The tasks without a key act as one key, None.

A key's *gate* has its limits and how much of them is used, and is *idle* if no slots are counted. Its *budget* is the
token bucket of its start rate, and its *allowance* is how many more tasks its limits permit. While a limit, a pause or
a hold lets a key start no task, the key is *closed*, and the column `opens_at` makes claims skip it.

`core.claims` defines the terms of a claim.

A *count part* is a row in which one server counts a queue's tasks, to avoid locking the queue's row.

The core enters here:

    ledger   `ledger_keys.LedgerKeys`
    claim    `key_candidates.read`
"""
