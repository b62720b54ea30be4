"""Answers questions about tasks and their events for the API, the admin site and workers.

In SQL, `t` is a task, and `c` the link from a parent to its child. To *seek* is to jump to a value in an index. A
*feed* lists a namespace's events in the order of their positions. A task is *postponed* if its worker has made it wait,
and *throttled* if Orbit delays it because it keeps restarting without progress. A *gate* has the limits of a queue,
application or fairness key, and how much of them is used. A *replay* is a new task that repeats an ended one, its
*original*.
"""
