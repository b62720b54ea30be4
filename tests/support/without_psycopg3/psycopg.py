"""Hides psycopg 3 from a process that has this folder on its path."""

raise ModuleNotFoundError("No module named 'psycopg'", name="psycopg")
