"""The worker protocol as a state machine without I/O. Start with `WorkerProtocol`.

The worker's messages after `hello` are *requests*, each sent as one JSON *frame*. Most are batches with one *item* for
each *subject*, which is an attempt or the report of a step. The reply has its items in the same order.

A *started* offer comes with a lease. Any other is a reservation, which the worker must `start`. To *release* an offer
is to return it without running it. A `finish` can also start a *successor*, the attempt that takes over its slot. A
free slot is *settled* once the server has committed the `finish` that freed it.

A lease has *expired* when the worker's clock says so, and the server may still renew it or accept a result. It is
*lost* when its end is certain, as after a refused renewal. Either one cancels the handler. *Late* work has lost its
lease, but its result can still resolve a task that became UNKNOWN.

An attempt of a Celery task that is not safe to repeat is *awaited*: even after its lease is lost, the server delays the
task's next run until the attempt ends, and may let it finish its work.
"""
