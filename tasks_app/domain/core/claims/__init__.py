"""Chooses the next tasks for a worker, and reserves or starts them. Start with `claim`.

The claim index has a seek for each queue, lane and handler. It is ordered by tier and `dispatch_at`, the due time less
any head start. The first tasks of those seeks are a claim's *candidates*. They are read without locks, so a claim
*passes* those that another transaction has locked or taken. To replace them, it reads more candidates than it needs,
its *spares*. A `Line` lists chosen tasks and then spares, and how many to lock. A task is *tried* once the claim has
locked it.

A task's `Lane` says what it waits for. READY tasks are claimable in the lanes OPEN (no resource key) and KEYED (the key
has a free permit; otherwise HELD). A task is *urgent* if it has a priority above 0 under STRICT. A `Gate` has the
limits of a queue, application or fairness key. Starts are *scarce* if a start rate applies or few permits are left. An
*unsafe start* is that of a task which is not safe to repeat.

A fairness key is *slow* if its latest task on the worker ran long. In the reserve, its tasks would delay other keys. So
once it occupies a slot, a claim stops before its next task unless another slot is free (`needs_free_slot`).

A task whose lease has expired before is a *suspect*, because it may have killed its worker. *Crash isolation* keeps
suspects on separate workers if another crash would fail one of them.
"""
