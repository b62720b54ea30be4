"""Webhooks, which report the outcomes of a namespace's tasks to a URL.

A *delivery* is one HTTP request to a webhook. Each webhook stores the position that it has reached in the event feed
(docs/internals/decisions/history.md), so the transaction that ends a task writes nothing for webhooks.
"""
