"""Runs several worker processes, and replaces those that reach a limit or crash.

Start with `supervisor.py`. The other ways in which a command controls its worker are here too: health checks, `--burst`
and reloading.
"""
