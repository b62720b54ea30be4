"""Accepts or refuses submitted tasks. Start with `accept_some`.

A submission's `key` is its idempotency key. The key's *record* stores a *digest* of the request, so the same key with
the same digest is a *duplicate*, and with another digest a conflict. A *receipt* names the accepted task. A submission
*joins* an unfinished task that *holds* its unique key: it gets that task's receipt. A debounced one *replaces* the
waiting task of its group. `Merges` decides both.

A task *ends on arrival* if the transaction that inserts it also cancels it or lets it expire. A *ref* is the integer ID
of a handler or resource key. A child's *sequence room* is the tasks that wait behind its ancestors in a sequence. They
do not count against its quota, or the ancestors might never finish.
"""
