"""Deals with the operating system: forks, orphans, zombies and memory.

The *template* is a process that has loaded the program but has no threads or connections. It forks the children.
The *reaper* is a helper process that kills the worker's descendants when the worker dies. It recognizes them by the
*mark*, a huge random value of RLIMIT_RSS. A *subreaper* is a process that adopts its orphaned descendants, as PID 1
does, and a *zombie* is one that has exited, and whose status nobody has collected.
"""
