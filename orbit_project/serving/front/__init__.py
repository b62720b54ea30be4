"""Routes HTTP requests to Django and holds long polls.

A long poll's `Wait` has a *key*, either ("task", task id) or ("events", namespace id), and what its client has *seen*:
the task's revision, or a position in the namespace's event feed.
"""
