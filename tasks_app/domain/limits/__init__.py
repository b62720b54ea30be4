"""Limits that tasks share: quotas of queues and applications, limits of fairness keys, pauses and resource keys.

A *gate* has the limits of a queue, an application or a fairness key, and how much of them is used. A *budget* is the
token bucket of a start rate. Reserved tasks count as running.

A queue's true counts are those in its row plus those in its count *parts*, one row for each server. *Folding* adds the
parts to the queue's row and sets them to zero, and *closing* also deletes them.

The core enters here:

    ledger   `quotas.Counters`, `resource_keys.Changes` and `holds.Holds`, which the ledger has
    claim    `queue_limits` reads the gates, `resource_keys.Permits` takes permits, and
             `start_limits.read_budgets` and `confirm_budgets` set starts aside
    yield    `resource_keys.wanted_permits`
    start    `queue_limits` and `start_limits.StartLimits`
"""
