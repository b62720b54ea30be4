"""The relay, which carries the rows of a project's outbox to Orbit. Start with `relay.py`.

The SDK's commands and a server with ORBIT_OUTBOXES both run it (docs/internals/decisions/outbox.md). Each row has a
*destination*, which stands for the `TASKS` alias that it is meant for, and a relay works on one destination.
"""
