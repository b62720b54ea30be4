"""The operations with which clients and operators cancel, replay or hasten existing tasks.

A *replay* is a new task that repeats one that ended without success, its *original* or *source*. A bulk action applies
a *verb* to a *selection*: a list of tasks with the revisions that were seen. It stops early once `is_over()` says that
its time has run out.
"""
