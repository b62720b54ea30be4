"""Answers questions about tasks and their events for the API, the admin site and workers.

In SQL, `t` is a task, and `c` the link from a parent to its child. A *feed* lists a namespace's events in the order of
their positions. A task is *postponed* if its worker has made it wait, and *throttled* if Orbit delays it because it
keeps restarting without progress.
"""
