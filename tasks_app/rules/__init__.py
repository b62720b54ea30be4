"""Rules about submissions, attempts, inquiries and fairness. This package does no I/O.

A *loss* is an attempt that ends without an outcome, as in a crash. A *reconcile function* finds out whether interrupted
work took effect. A task's retry *mode* is SAFE (safe to repeat), NEVER, or ON_REQUEST (retried only if it asks). A task
is *urgent* if it has a priority above 0 under STRICT.
"""
