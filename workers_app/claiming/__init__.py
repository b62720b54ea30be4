"""Decides which connection may claim tasks next, and runs the claims. Begin with `scheduler.py`.

A connection *requests* tasks, and the scheduler gives it a *turn* to claim. Work is *announced* to resume the
waitlists that an empty claim has suspended. A worker's *peers* are the other workers that could run its tasks, and
its *share* is the part of the waiting tasks that it need not *leave* to them. A claim is *lent* if it runs in a
transaction that has another purpose.
"""
