"""Identifies the operator, and restricts pages to the tenants that they may see.

A *project user* has signed in to a trusted Django project, which signs their requests. They have no account in Orbit.
"""
