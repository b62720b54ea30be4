"""Keeps the errors of observers away from tasks and from the worker."""

import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from orbit_sdk.worker.reporting.masking.scopes import masked


@contextmanager
def errors_printed(action: str, *, also: type[BaseException] = Exception) -> Iterator[None]:
    """Suppress an error of the block, and print it to standard error, because logging itself may be what failed.

    `also` is a further class to catch, such as KeyboardInterrupt.
    """
    try:
        yield
    except Exception, SystemExit, also:
        with suppress(Exception):  # standard error is the last place to report to
            sys.stderr.write(f"orbit: {action} failed; the worker continues\n{masked(traceback.format_exc())}")
