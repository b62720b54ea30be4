"""Rules about submissions, attempts, retries, inquiries and fairness. This package does no I/O.

A *loss* is an attempt that ends without an outcome, as in a crash. An *atomic* task commits a completion record with
its work, so a repeat cannot do the work twice. A *reconcile function* finds out whether interrupted work took effect.
An *open step* must not run twice, and has begun but not ended. A task's retry *mode* is SAFE (safe to repeat), NEVER,
or ON_REQUEST (retried only if it asks).

A namespace's priority policy is STRICT, where a higher priority always goes first, or AGED, where a priority only gives
a head start in waiting time. A task is *urgent* if it has a priority above 0 under STRICT.
"""
