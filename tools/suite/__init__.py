"""`make test` and its variants: runs the tests on PostgreSQL, MariaDB and SQLite."""
