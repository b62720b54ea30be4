"""Answers questions about tasks and their events for the API, the admin site and workers.

In SQL, `t` is a task, and `c` the link from a parent to its child. A task's `attention` is DEAD for a dead letter, or
UNKNOWN. A task is *postponed* if its worker has made it wait, and *throttled* if Orbit delays it because it keeps
restarting without progress. A *gate* has the limits of a queue, application or fairness key, and how much of them is
used. An ID begins with its creation time, which can be `ids.LEAD_US` ahead of the clock.
"""
