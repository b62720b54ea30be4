"""Deals with the operating system: forks, orphans, zombies and memory.

The *template* is a copy of the worker from before it had threads or connections, which forks the worker's children.
The *reaper* is a helper process that kills the worker's descendants when the worker dies. It recognizes them by the
*mark*, a huge random value of RLIMIT_RSS.
"""
