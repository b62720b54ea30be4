"""What a process needs to run database work: thread pools, periodic loops, hints and readiness checks.

A *batch* is one call of a loop's function, and a *run* is the batches that follow each other until no work is left.
The *throttle* slows down the callers that use more than their share of an overloaded server's processor time
(docs/server/tenants.md). A *group commit* is one transaction that does the work of several requests.
"""
