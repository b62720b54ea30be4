"""Locks and reads the rows of tasks, and the small tables and indexes beside them. Nothing here changes a state.

A task's *origin* identifies its work even if a restore gives it another ID. A worker's *declaration* says whether a
handler is atomic or has a reconcile function. An attempt is *lost* when its lease expires, and *late* if it still runs
then.
"""
