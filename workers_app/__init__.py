"""Serves workers: their WebSocket connections, the protocol, and the scheduling of their claims.

application   a tenant; its queues are grouped in *namespaces*
STRICT        the policy of a namespace in which a higher priority always goes first; the other is AGED
handler       a task function, by name and version; a `handler_ref` is its row's id
permit        a place under a concurrency limit, such as a queue's or a *resource key's*
claimant      a worker's session, with the queues and handlers whose tasks it may claim
capacity      a worker's slots and its reserve together
owned         reserved for a worker, or running on it
release       to return an unstarted task to its queue; a *revoke* also tells the worker that was offered it
unsafe start  a claim's start of a task that is not safe to repeat, so that no slot waits for a commit
withheld      the offer of an unsafe start, while the server keeps it until the worker reports a free slot
silent        a worker that has lost a lease and has sent nothing since, so it may be frozen
urgent        having a priority above 0 in a STRICT namespace; `normal_reserved_slots` are closed to such tasks
item          the part of a worker's message that concerns one attempt
event tail    the reader of other servers' events, which is *busy* while there are many
tick          a run of the timer that expires attempts and reads the event tail
interest      the tasks, queues and namespaces whose events a server is waiting for
"""
