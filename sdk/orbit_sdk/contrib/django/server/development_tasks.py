"""Finds the tasks that a project sent to its development server, which the production server cannot know."""

import logging
from contextlib import closing

from django.db import Error as DatabaseError
from django.db.utils import ConnectionHandler

from orbit_sdk.contrib.django.server.connection import DATABASE_FILE, development_folder
from orbit_sdk.states import ENDS

_log = logging.getLogger("orbit_sdk.node")


def left_in_development() -> set[str]:
    path = development_folder().absolute() / DATABASE_FILE
    if not path.exists():
        return set()
    read_only = {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{path.as_uri()}?mode=ro"}
    try:
        # A separate handler opens a database that is not in the project's DATABASES.
        with closing(ConnectionHandler({"default": read_only})["default"]) as store, store.cursor() as cursor:
            cursor.execute("SELECT task_id, state FROM orbit_task")
            states: dict[str, str] = dict(cursor.fetchall())
    except DatabaseError as error:
        _log.warning("the development server's tasks cannot be read from %s: %s", path, error)
        return set()
    unfinished = sum(state not in ENDS for state in states.values())
    if unfinished:
        advice = "Enqueue those that you need again, and delete that folder"
        _log.warning("%s has unfinished tasks (%d), which NODE does not run. %s", path.parent, unfinished, advice)
    return set(states)
