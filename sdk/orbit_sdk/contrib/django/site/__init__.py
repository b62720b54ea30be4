"""Shows Orbit to the project's users.

`views.py` is a reverse proxy that serves the server's admin site under the project's own URL and login.
`outbox_list.py`, `outbox_search.py` and `task_states.py` support the outbox's page in the project's admin.
"""
