"""Operators, who are the users of the admin site: their permissions, second factors and bulk operations.

An operator has no credential. Their permissions come from their groups, and they may be restricted to some
applications. A *project's user* is an operator for whom a Django project vouches, and has no account on the server.

A *bulk operation* runs in the background, in short *steps*. Its `run_at` is the time of its next step, and is NULL once
it is stopped or complete. A large one is stored in several rows, its *parts*, of which the first has the operation's ID
and `run_at`.
"""
