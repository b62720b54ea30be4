"""Checks generated workflows against plain Python (docs/internals/testing.md).

A workflow has the effects of its function run once, straight through, or else it stops with an error that says why.

    verdicts.py    that rule in detail; start here
    scenarios.py   generates a program and its interruptions
    examples.py    scenarios that have found a fault; each search begins with them
    source.py      writes the program as Python
    plain.py       runs that source without Orbit
    durable.py     runs the same source on the in-memory Orbit, and interrupts it
    history.py     what happened in that run
    project.py     the tasks that a program uses; `settings.py`, `tenants.py` and `bank.py` belong to it
    search.py      tries many scenarios, and shrinks those that break the rule
"""
