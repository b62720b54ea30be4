"""Decides when a worker stops, drains it, and lets its process exit.

To *recycle* a process is to drain it, usually without a time limit, so that its supervisor replaces it. *Leftovers* are
the threads, pools and processes that tasks have left running. The *reporter* and the *waiter* are programs that outlast
the worker, to report the attempts that ended with it. Start with `reasons.py` and `draining.py`.
"""
