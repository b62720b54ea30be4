"""Fills an empty database with a week of ten invented tenants (`manage.py orbit_example_week`), to try pages on.

`tenants` says who they are, `tasks` decides what became of each task and makes its rows, `writing` puts them into an
empty database. `worker` is a worker for one of them. None of it runs in a node.
"""
