"""Webhooks, which report the outcomes of a namespace's tasks to a URL.

A *delivery* is one HTTP request to a webhook, and is *taken* if the receiver answers with success. The feed's *head* is
its last position (docs/internals/decisions/history.md). Each webhook stores the position that it has reached, so the
transaction that ends a task writes nothing for webhooks.
"""
