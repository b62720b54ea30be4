"""Runs several worker processes, and replaces those that reach a limit or crash.

Start with `supervisor.py`. Restarts without a supervisor, health checks, reloading and *burst* mode (`--burst`, in
which a command exits once nothing is due) are here too.

A *child* is a supervised worker process, with two sockets to its supervisor. On the *link*, it sends notices, and when
the link closes, it drains. On the *pulse*, it sends *beats*: periodic signs that its event loop runs. A child whose
beats have stopped is *silent*.
"""
