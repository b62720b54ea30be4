"""Keeps the errors of observers away from tasks and from the worker."""

import sys
import traceback
from contextlib import suppress

from orbit_sdk.worker.reporting.masking.scopes import masked


class errors_printed:  # noqa: N801 (It is used like a function, but a generator would cost more for each task.)
    """Suppress an error of the block, and print it to standard error, because logging itself may be what failed.

    `also` is a further class to catch, such as KeyboardInterrupt.
    """

    def __init__(self, action: str, *, also: type[BaseException] = Exception) -> None:
        self._action = action
        self._also = also

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, stack: object) -> bool:
        if error is None or not isinstance(error, (Exception, SystemExit, self._also)):
            return False
        with suppress(Exception):  # standard error is the last place to report to
            details = masked("".join(traceback.format_exception(error)))
            sys.stderr.write(f"orbit: {self._action} failed; the worker continues\n{details}")
        return True
