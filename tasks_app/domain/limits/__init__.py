"""Limits that tasks share: quotas of queues and applications, limits of fairness keys, pauses and resource keys.

A *gate* has the limits of a queue, an application or a fairness key, and how much of them is used. A *budget* is the
token bucket of a start rate. Reserved tasks count as running.

A queue's true counts are those in its row plus those in its count *parts*, one row for each server. *Folding* adds the
parts to the queue's row and sets them to zero, and *closing* also deletes them.
"""
