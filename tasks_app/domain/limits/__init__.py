"""Limits that tasks share: quotas of queues and applications, limits of fairness keys, pauses and resource keys.

A *gate* has the limits of a queue, an application or a fairness key, and how much of them is used. A *budget* is the
token bucket of a start rate. A *hold* is a pause of a queue or fairness key that a snoozing task has asked for.

A queue's true counts are those in its row plus those in its count *parts*, one for each process. *Folding* adds the
parts to the queue's row and sets them to zero, and *closing* also deletes them.
"""
