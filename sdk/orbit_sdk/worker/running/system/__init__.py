"""Deals with the operating system: forks, orphans, zombies and memory.

The *reaper* is a helper process that kills the worker's descendants when the worker dies. It recognizes them by the
*mark*, a huge random value of RLIMIT_RSS. A *subreaper* is a process that adopts its orphaned descendants, as PID 1
does.
"""
