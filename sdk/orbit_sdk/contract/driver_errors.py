"""Reads the errors of database drivers without importing them, and shortens them for the command line."""

from collections.abc import Iterator
from contextlib import contextmanager

# libpq gives no SQLSTATE for a failure to connect.
_LOGIN_REFUSED_TEXTS = ("authentication failed", "is not permitted to log in")
# The error numbers of MariaDB and MySQL for denied access (the first three), an expired password and a locked account.
_LOGIN_REFUSED_CODES = (1044, 1045, 1698, 1862, 3118, 4151)
# When its logins have been refused for this long, a service exits, so that it is restarted with fresh settings.
REFUSED_LOGIN_SECONDS_MAX = 10.0


def code_of(error: BaseException) -> int | str | None:
    """Return the SQLSTATE on PostgreSQL, the error's number on MariaDB and MySQL, and its name on SQLite."""
    code: int | str | None = getattr(error, "sqlite_errorname", None)
    if hasattr(error, "diag"):
        code = error.diag.sqlstate
    elif error.args and isinstance(error.args[0], int):
        code = error.args[0]
    if code is None and error.__cause__ is not None:
        return code_of(error.__cause__)
    return code


def refuses_login(error: BaseException) -> bool:
    return code_of(error) in _LOGIN_REFUSED_CODES or any(text in str(error) for text in _LOGIN_REFUSED_TEXTS)


@contextmanager
def database_errors_in_one_line(command_error: type[Exception], *failures: type[Exception]) -> Iterator[None]:
    """Turn `failures` into Django's `command_error`, which has no traceback unless `--traceback` is given."""
    try:
        yield
    except failures as error:
        notes = getattr(error, "__notes__", ())
        raise command_error("\n".join([f"the database cannot be used: {_one_line(error)}", *notes])) from error
    except command_error as error:  # Its message may quote a database error.
        cause = error.__context__
        while cause is not None and not isinstance(cause, failures):
            cause = cause.__context__
        if cause is not None:
            error.args = (str(error).replace(str(cause), _one_line(cause)),)
        raise


def _one_line(error: BaseException) -> str:
    """Join the lines that PostgreSQL's drivers start for each hint and each address tried."""
    return " ".join(str(error).split())
