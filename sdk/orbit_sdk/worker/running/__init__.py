"""Runs handlers in threads, coroutines and child processes. Start with `runners.py`, then `execution.py`.

A worker has up to three event loops. The *connection's loop* talks to Orbit, and runs none of the program's code. The
`CoroutineLoop` runs coroutine handlers, and the *lasting loop* runs async Django tasks. A *probe* is a callback that
shows whether a loop still runs.

A *child* is a process, for handlers with `process=True` and for Celery's prefork pool. `pool.py` keeps the children,
`children.py` controls one, and `processes.py` runs inside it. Its *job* is one attempt, and its *index* is its number
in the pool. An *overseer* is a function that a child sends to the worker, for limits that it cannot enforce itself.

A handler's outcome is *announced* to the worker before its observers run, so that it can be reported even if they
block.
"""
