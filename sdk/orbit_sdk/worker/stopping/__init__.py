"""Decides when a worker stops, drains it, and lets its process exit.

To *recycle* a process is to drain it, usually without a time limit, so that its supervisor replaces it. A lingering
attempt *hangs* once it is not expected to end. *Leftovers* are the threads, pools and processes that tasks have left
running. The *command* is the program that runs the worker, such as `manage.py orbit`. The *reporter* and the *waiter*
are programs that outlast the worker, to report the attempts that ended with it.

Start with `draining.py`.
"""
