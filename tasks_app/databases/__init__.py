"""Transactions, the connection pool, and a package for each database engine behind the interface `Backend`.

Here a *session* is a database connection, and a *server* is usually the database. A *packet* is several statements that
are joined by semicolons and sent at once. Its *preamble* is the statements that a backend puts first, such as BEGIN and
settings. A statement is *standalone* if it runs outside a transaction.

A *loan* is a thread's right to use one pooled connection. The pool sets aside one *renewal connection* for lease
renewals. A *listener* is the connection on which one of Orbit's nodes receives notifications, and the *echo* is one
that it sends to itself to prove that they arrive. A node's *incarnation* is a new ID for each start.
"""
