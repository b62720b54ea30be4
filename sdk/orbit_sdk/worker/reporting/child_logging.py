"""Repeats the logging setup of a worker's command in the child processes of `process=True` tasks.

It travels in an environment variable, which a child of an older release can ignore.
"""

import json
import multiprocessing
import os
from collections.abc import Callable
from pkgutil import resolve_name

from orbit_sdk.worker.reporting.observers import errors_printed

_VARIABLE = "_ORBIT_CHILD_LOGGING"


def repeat_in_children(set_up: Callable[..., None], **arguments: str | int | None) -> None:
    """Make each child call `set_up(**arguments)`. It must be a module-level function."""
    os.environ[_VARIABLE] = json.dumps([os.getpid(), f"{set_up.__module__}:{set_up.__name__}", arguments])


def inherit_logging() -> None:
    """Call the worker's setup once. Load the program first, or its logging setup would replace the worker's."""
    if _VARIABLE not in os.environ:
        return
    with errors_printed("setting up logging in a child process"):
        worker_pid, name, arguments = json.loads(os.environ[_VARIABLE])
        parent = multiprocessing.parent_process()
        # A task may have started another worker. Its children inherit the variable too, but must not use this setup.
        if parent is not None and parent.pid == worker_pid:
            resolve_name(name)(**arguments)
        del os.environ[_VARIABLE]
