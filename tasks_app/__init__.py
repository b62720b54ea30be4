"""The Django app for tasks: their tables, rules and operations, the HTTP API and the admin pages.

`api`, `admin` and `management` call `domain`, which applies `rules` to the `models` in the transactions of `databases`.
docs/internals/architecture.md defines the terms that all of them use.
"""
