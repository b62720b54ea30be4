"""Reports a management command's database failure in one line, on the command line only."""

from collections.abc import Iterator
from contextlib import contextmanager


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
    """PostgreSQL's drivers start a line for each hint and each address tried."""
    return " ".join(str(error).split())
