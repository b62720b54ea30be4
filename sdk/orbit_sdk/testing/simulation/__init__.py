"""Simulates an Orbit server in memory, for `orbit_sdk.testing` and for Django's ImmediateBackend.

Each API request becomes calls of `Store`, which follows the server's rules. `Refused` becomes an error response.

- A *document* is a request's body as the client sent it. A *submission* is a task's checked document, with defaults.
- An *open step* has begun, and its end is not recorded.
- A *flow* is the parent task of a chain, group or chord. Canceling it always cancels its descendants too.
- A fairness key's *overrides* are its own settings, which replace the queue's defaults.
- A call *joins* the unfinished task with its unique key, the *holder*. It *supersedes* the waiting task with its
  debounce key. Either way, several calls *share* one task.
- A *standing cancel* is a bulk cancel that is kept for the matching calls that are still in an outbox.
- A failed head *halts* its sequence until it is replayed or dismissed.
- A task is *settled* when a reconciliation ends it.
"""
