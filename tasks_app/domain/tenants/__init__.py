"""Tenants: applications, namespaces, queues and credentials.

A *derived* credential has a token that a Django project computes from its secret key.
"""
