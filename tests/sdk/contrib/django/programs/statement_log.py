"""Logs the statements of a project on SQLite to `statements.log`, once its settings have imported this module."""

from django.db.backends.signals import connection_created


def log_statements(connection, **_):
    def log(statement):
        with open("statements.log", "a") as file:
            file.write(" ".join(statement.split()) + "\n")

    connection.connection.set_trace_callback(log)


connection_created.connect(log_statements)
