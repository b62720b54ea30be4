"""Decides which connection may claim tasks next, and runs the claims. Start with `ClaimScheduler`.

A connection *requests* tasks, and the scheduler gives it a *turn* to claim. Connections whose claims would find the
same tasks share a *waitlist*. An empty claim suspends it, until work is *announced* or the next *cycle*
(`ORBIT_SCAN_CYCLE_MS`) begins. A claim is *speculative* if no work is expected, and a connection is *paced* once it has
used up a cycle's speculative claims. A request is *unqueued* while the scheduler has no room for it. In an overload, a
*throttled* application gets no turns.

A claim is *full* if it gets all that it asked for. Its queue is then *backlogged*, and is otherwise *exhausted* if it
ran out of tasks, or *limited* if a limit may have stopped it. A claim loses a *race* if another server took the
announced task first. It is *lent* if it runs in a transaction that has another purpose.

A worker's *peers* could run its tasks too, and its *share* is the part of the waiting tasks that it need not *leave* to
them. It takes those after all if they outlast its *patience*.
"""
