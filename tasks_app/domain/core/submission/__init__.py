"""Accepts or refuses submitted tasks. Start with `accept_some`.

A submission's `key` is its idempotency key. The key's *record* stores a *digest* of the request, so the same key with
the same digest is a *duplicate*, and with another digest a conflict. A *receipt* names the accepted task. A submission
*joins* an unfinished task that *holds* its unique key: it gets that task's receipt.

A task *ends on arrival* if the transaction that inserts it also cancels it or lets it expire. A *standing cancel* is a
stored filter that does so to calls that were in an outbox during a bulk cancel.
"""
