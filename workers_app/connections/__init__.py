"""Serves a worker's connection. Start with `WorkerConnection`, and then `Session`.

Only the transactions run in threads; all other code runs on the event loop. A *late result* is a success that is
reported after the lease has ended. An application is *flooding* while it sends more requests than can wait. The
*principal* is the worker's credential with its permissions, and the *starter* is its identity as an attempt records it.

A claim may start an attempt, but it counts as *unstarted* until its offer is *delivered*, which means sent. To
*withdraw* it is to release it before then. A task *suits* an unsafe start if the claim made one, or would have with
more room. A fairness key is *slow* if its latest task was too slow to prefetch.
"""
