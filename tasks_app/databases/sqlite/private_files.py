"""Keeps Orbit's SQLite files, which have the tasks' arguments, from the other users of the machine."""

import logging
import stat
import threading
from contextlib import suppress
from pathlib import Path

logger = logging.getLogger(__name__)
# Closing any descriptor of a file releases the process's locks on it. So no thread may connect to a new file before the
# thread that creates it has closed it, and an existing file is never opened here.
_creating = threading.Lock()


def make_private(database: Path) -> None:
    """Create the database's file for its owner alone, or restrict the existing files if everyone has access.

    SQLite gives new `-wal` and `-shm` files the mode of the database. A file that is open only to its group keeps its
    mode, so that an administrator can share it with a backup program.
    """
    database = database.resolve()
    with _creating, suppress(FileExistsError):
        database.touch(mode=0o600, exist_ok=False)
    for suffix in ("", "-wal", "-shm"):
        _restrict(database.with_name(database.name + suffix))


def _restrict(path: Path) -> None:
    try:
        with suppress(FileNotFoundError):  # SQLite deletes `-wal` and `-shm` when the last connection closes.
            mode = path.stat().st_mode
            if mode & stat.S_IRWXO:
                path.chmod(mode & stat.S_IRWXU)
    except OSError as error:  # Another user owns the file, or its file system has no modes.
        logger.warning("every user of this machine has access to %s: %s", path, error)
