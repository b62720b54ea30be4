"""Tenants: applications, namespaces, queues and credentials.

A *principal* is what a caller may do: its actions, and its *scope*, the queues that it may use. A *derived* credential
has a token that a Django project computes from its secret key.
"""
