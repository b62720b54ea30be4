"""Tenants: applications, namespaces, queues and credentials.

A *derived* credential has a token that a Django project computes from its secret key. A *count part* is one server's
share of a queue's task counts.
"""
