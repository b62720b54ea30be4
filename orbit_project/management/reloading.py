"""Restarts a node when Django's file watcher sees a change.

Django's own loop runs the server in a daemon thread and kills it. A node needs the main thread for its signals, and
must shut down gracefully: otherwise its reserved tasks wait, and the admin site reports it as silent. So a parent
process runs the node as a child, which stops itself after a change, and the parent then starts another child.
"""

import os
import subprocess
import sys
import threading
from collections.abc import Callable

from django.db import OperationalError
from django.utils import autoreload

from tasks_app.contract.stop_signals import request_stop, stop_signals

# The exit status with which the child asks to be restarted. It must equal Django's, because while an app cannot be
# imported, Django's own `runserver` runs in place of the parent or the child.
RELOAD_STATUS = 3


def run_with_reloader(load: Callable[[], None], serve: Callable[[Callable[[], None]], None]) -> None:
    """Runs `load` and then `serve` in a child process.

    `serve` is given a function that starts the file watcher. It must call that after installing its SIGTERM handler.
    """
    if os.environ.get(autoreload.DJANGO_AUTORELOAD_ENV) != "true":
        sys.exit(_run_children())
    try:
        autoreload.check_errors(load)()
    except OperationalError:
        raise  # No change to the code would bring the database back.
    except Exception:
        autoreload.run_with_reloader(autoreload.raise_last_exception)
        return
    changed = threading.Event()
    watcher = threading.Thread(target=_stop_on_change, args=[changed], name="orbit-reloader", daemon=True)
    serve(watcher.start)
    if changed.is_set():
        sys.exit(RELOAD_STATUS)


def _run_children() -> int:
    environ = {**os.environ, autoreload.DJANGO_AUTORELOAD_ENV: "true"}
    while True:
        child = subprocess.Popen(autoreload.get_child_arguments(), env=environ, close_fds=False)  # noqa: S603
        with stop_signals(child.terminate) as received:
            status = child.wait()
        if received:
            return 0
        if status != RELOAD_STATUS:
            return status


def _stop_on_change(changed: threading.Event) -> None:
    try:
        autoreload.get_reloader().run(threading.main_thread())
    except SystemExit:  # This is how the watcher reports a change.
        changed.set()
        request_stop()
