"""Pushes events to the subscribers of `/v1/events/connect` (docs/internals/decisions/history.md).

A *subscriber* is a WebSocket client that receives a namespace's feed, and perhaps the *depths* (backlogs) of some
queues. The feed's *entries* are the events of tasks and the statuses of operation intents. A subscriber's *place* is a
position in the feed, with a time `since` before which it skips entries (0 skips none). Each message has its place as a
*cursor*, with which the client can resume. Subscribers who need a similar read at the same time form a *group*.
"""
