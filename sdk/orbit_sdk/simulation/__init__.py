"""Simulates an Orbit server in memory, for `orbit_sdk.testing` and for Django's ImmediateBackend.

`orbit.py` turns each API request into calls of `Store`, which follows the server's rules. Code that refuses a request
raises `Refused`, which becomes an error response.

- A *document* is a request's body as the client sent it. A *submission* is a task's document after `read_submission`
  has checked it and filled in the defaults.
- An *open step* has begun, and its end is not recorded.
- A *flow* is the parent task of a chain, group or chord. Canceling it always cancels its descendants too.
- A *standing cancel* is the filter that a bulk cancel leaves behind. It cancels the matching calls that were enqueued
  before it, but were still in an outbox.
- A fairness key's *overrides* are its own settings, which replace the queue's defaults.
"""
