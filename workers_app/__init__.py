"""Serves workers: their WebSocket connections, the protocol, and the scheduling of their claims.

These terms are used throughout the package, beside those of docs/internals/architecture.md:

    claim         a transaction that reserves tasks for one worker; its *claimant* says which tasks it may take
    slot          a place in which a worker runs one task; its *capacity* is its slots and its reserve together
    owned         reserved for a worker, or running on it
    release       to return an unstarted task to its queue; a *revoke* also tells the worker that was offered it
    urgent        having a priority above 0 in a STRICT namespace; `normal_reserved_slots` are closed to such tasks
    hold          a pause of a queue or fairness key that a snoozing task has asked for
    item          the part of a worker's message that concerns one attempt
    hub           the `WorkersHub`, which has a server's connections, dispatcher, thread pools and timers
    event tail    the reader of other servers' events, which is *busy* while there are many
    interest      the tasks, queues and namespaces whose events a server is waiting for
"""
