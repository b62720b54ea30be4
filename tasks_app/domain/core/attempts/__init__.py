"""Records what a worker does with a reserved task. Start with `move`, which runs the transaction.

An *item* is one start, renewal, finish or release that a worker has sent. A finish carries a *report* of the outcome,
which is *late* if the attempt has already ended. It can name a *successor*: a reserved task for the slot that becomes
free.

A worker's *declaration* says whether a handler is atomic or has a reconcile function. A *loss* is an attempt whose
lease expired, and a *drain* is a worker's orderly shutdown. An *uncounted* attempt uses up no retry.
"""
