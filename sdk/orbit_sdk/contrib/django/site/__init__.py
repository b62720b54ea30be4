"""Serves the server's admin site (*the site*) under the project's own URL and login, and supports the outbox's page.

Each forwarded request carries a `Login`, a statement of who the user is, signed with a key that the server shares. The
server trusts it, so the user needs no account there.
"""
