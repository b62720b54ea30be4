"""Shows Orbit to the project's users.

`views.py` is a reverse proxy that serves the server's admin site (*the site*) under the project's own URL and login.
Each request carries a `Login`, a statement of who the user is, signed with the project's login key. The server trusts
it, so the user needs no account there. In names, "node" means a server.

`outbox_list.py`, `outbox_search.py` and `task_states.py` support the outbox's page in the project's admin.
"""
