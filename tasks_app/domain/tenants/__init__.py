"""Tenants: applications, namespaces, queues and credentials.

An *application* is one tenant, and has quotas. Each of its *namespaces* has its own queues and credentials, and a
priority *policy*: under STRICT a higher priority always goes first, and under AGED it only gives a head start. A
*derived* credential has a token that a Django project computes from its secret key. A *count part* is one server's
share of a queue's task counts.
"""
