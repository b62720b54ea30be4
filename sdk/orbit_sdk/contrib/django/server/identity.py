"""Records which Orbit database a project uses, and refuses any other until someone confirms the change.

A second database would fire every schedule again, and would not know the tasks that wait in the first. Copies and
restored backups can repeat work, so they are refused too. The project *adopts* the first database that it meets, in a
`NodeDatabase` row. `ProjectGuard` makes the corresponding check of the project's own database.

The project passes `last_sent()` and `outbox()` to a starting server. The server compares them with its database, and
reports what it has found. `admit()` then decides whether it may start.

A refusal stores the database's ID in the row's `refused_id`. A confirmation adopts that database and sets
`accepts_copy`, which overrides the objections to a copy or a backup until a server has started.
"""

import logging
import threading
from collections.abc import Callable, Sequence
from contextlib import closing

from django.db import Error as DatabaseError
from django.db import connections, router
from django.db.models import QuerySet
from django.db.utils import ConnectionHandler

from orbit_sdk.contrib.django.models import OutboxEntry, OutboxState
from orbit_sdk.contrib.django.server.connection import DATABASE_FILE, development_folder
from orbit_sdk.contrib.django.server.copies import ProjectGuard
from orbit_sdk.contrib.django.server.models import NodeDatabase
from orbit_sdk.contrib.django.sharing.destinations import destination_of
from orbit_sdk.contrib.django.sharing.pooling import release_connections
from orbit_sdk.encoding.names import is_id
from orbit_sdk.errors import ConfigError
from orbit_sdk.states import ENDS
from orbit_sdk.worker.databases.guard import own_statements

_log = logging.getLogger("orbit_sdk.node")
# This many entries are searched for the newest task id: they are not sent in order, and unique calls share older ids.
RECENT_ENTRIES = 1000
_RESTORED = (
    "Orbit's database does not know a task that the outbox has sent. Either the task went to another server, such as "
    "the development server, or this is a restored backup, which repeats the work done since"
)
_PROJECT_COPY = (
    "the project's database is a copy, so its outbox may repeat the work of the original. Check that NODE does not "
    "lead to the original's Orbit database"
)
_ORBIT_COPY = "Orbit's database is a copy, and may repeat the work of the original"


class DatabaseGuard:
    """Checks the database of one command's server. A refusal after the start calls `stop` once, and sets `refusal`."""

    def __init__(self, alias: str, namespace: str, stop: Callable[[], None]) -> None:
        self.refusal = ""
        self._alias = alias
        self._backend_option = "" if alias == "default" else f" --backend {alias}"
        self._namespace = namespace
        self._stop = stop
        self._admitted_id = ""
        self._lock = threading.Lock()

    @own_statements()
    def last_sent(self) -> str | None:
        """Return the id of a recently sent task. A database that does not know it may be a restored backup.

        The development server's tasks are left out, because no other database can know them.
        """
        entries = OutboxEntry.objects.using(router.db_for_write(OutboxEntry))
        sent = entries.filter(state=OutboxState.SENT, destination=destination_of(self._alias))
        sent = sent.order_by("-next_attempt_at", "-pk")  # An index has this order.
        development_task_ids = left_in_development()
        try:
            if not _databases().filter(namespace=self._namespace).exists():
                return None  # No database is adopted yet, so any sent entries went to another server.
            recent = set(sent.values_list("task_id", flat=True)[:RECENT_ENTRIES])
            return max(filter(is_id, recent - development_task_ids), default=None)
        except DatabaseError as error:
            raise _not_ready(error) from None
        finally:
            release_connections()

    @own_statements()
    def outbox(self) -> dict[str, str | bool]:
        """Describe the outbox for the server, which refuses a namespace that has another one.

        `is_new` means that the project has no record of having used the namespace, or only a copied one.
        """
        project = ProjectGuard()
        try:
            is_new = project.is_copy() or not _databases().filter(namespace=self._namespace).exists()
            return {"fingerprint": project.outbox_fingerprint(), "is_new": is_new}
        except DatabaseError as error:
            raise _not_ready(error) from None
        finally:
            release_connections()

    @own_statements()
    def admit(
        self, database_id: str, is_copy: bool = False, is_restored: bool = False, obstacles: Sequence[str] = ()
    ) -> None:
        """Raise ConfigError unless a starting server may serve its database.

        The arguments are its findings about that database. `is_restored` means that it lacks the task from `last_sent`.
        """
        is_restart_on_same_database = database_id == self._admitted_id and not is_copy
        if is_restart_on_same_database:
            if obstacles:  # The worker can use another server meanwhile, so the command keeps running.
                raise ConfigError(self._listed(obstacles))
            return  # No query is made, because a restart must also work while the project's database is down.
        try:
            refusal = self._record(database_id, is_copy, is_restored, obstacles)
        except DatabaseError as error:
            raise _not_ready(error) from None
        finally:
            connections.close_all()  # The server's thread would otherwise keep a connection of the project's pool.
        if not refusal:
            self._admitted_id = database_id
            return
        if self._admitted_id:  # The worker is running already, so raising in the server's thread would not stop it.
            self._refuse(refusal)
        raise ConfigError(refusal)

    def is_current(self) -> bool:
        """Stop the command, and return False, if the project has moved to another database. An outage is ignored."""
        admitted_id = self._admitted_id
        if admitted_id:
            try:
                successor = _databases().filter(namespace=self._namespace).exclude(database_id=admitted_id).first()
            except DatabaseError as error:
                _log.warning("the id of Orbit's database cannot be read from the project's database: %s", error)
            else:
                if successor is not None:
                    self._refuse(f"the project has moved to the Orbit database {successor.database_id}")
        return not self.refusal

    @own_statements()
    def end_confirmation(self) -> None:
        """Use up a confirmation once the server is ready, so that the next copy needs its own."""
        try:
            _databases().filter(namespace=self._namespace, accepts_copy=True).update(accepts_copy=False)
        except DatabaseError as error:
            raise _not_ready(error) from None
        finally:
            release_connections()

    def _record(self, database_id: str, is_copy: bool, is_restored: bool, obstacles: Sequence[str]) -> str:
        """Adopt the database if it is the project's first. Return the refusal, or an empty string."""
        project = ProjectGuard()
        rows = _databases().filter(namespace=self._namespace)
        is_project_copy = project.is_copy()
        # A project that is about to be refused adopts no database, unless it needs the row to confirm a copy or backup.
        confirmation_needs_row = is_copy or is_restored
        is_project_refused = bool(obstacles) or is_project_copy
        if confirmation_needs_row or not is_project_refused:
            _databases().get_or_create(namespace=self._namespace, defaults={"database_id": database_id})
        row = rows.first()
        # Each objection maps to what a confirmation would allow, which completes the sentence "To …, run".
        objections = {_PROJECT_COPY: "send the copied outbox"} if is_project_copy else {}
        if row is not None:
            objections |= _objections(row, database_id, is_copy, is_restored)
        if not objections:
            if not obstacles:
                project.require_original()  # stores or updates the project's fingerprint
            return self._listed(obstacles)

        rows.update(refused_id=database_id)  # Only this ID can now be confirmed.
        # A copy or backup of the adopted database has the same ID. `orbit_recover` is then an alternative.
        may_be_backup = (is_copy or is_restored) and row is not None and row.database_id == database_id
        confirm = f"manage.py orbit_confirm_database{self._backend_option}"
        # Without a row, the only objection is that the project's database is a copy, which has an ID of its own.
        id_to_confirm = project.copy_id() if row is None else database_id
        lines = [
            self._listed(list(objections)),
            f"To {', and '.join(objections.values())}, run `{confirm} {id_to_confirm}`",
        ]
        if may_be_backup:
            commands = f"`manage.py orbit_recover{self._backend_option}`"
            if is_project_copy and not is_copy:
                commands = f"`{confirm} {project.copy_id()}` and then {commands}"
            lines.append(f"If you have restored a backup, run {commands} instead")
        if obstacles:
            lines.append(f"A confirmation is not enough: {self._listed(obstacles)}")
        return ".\n".join(lines)

    def _listed(self, objections: Sequence[str]) -> str:
        """Join the messages. Suggested commands get `--backend`, because the server does not know its alias."""
        command = "`manage.py orbit_server"
        return ".\nAlso, ".join(objections).replace(command, command + self._backend_option)

    def _refuse(self, refusal: str) -> None:
        with self._lock:
            if not self.refusal:
                self.refusal = refusal
                _log.error("stopping: %s", refusal)
                self._stop()


def _objections(row: NodeDatabase, database_id: str, is_copy: bool, is_restored: bool) -> dict[str, str]:
    """Return the objections to Orbit's database, each with what a confirmation would allow."""
    objections = {}
    is_another = row.database_id != database_id
    if is_another:
        moved_message = (
            f"NODE leads to the Orbit database {database_id}, but the tasks of {row.namespace} are in "
            f'{row.database_id}. Check NODE["DATABASE_URL"]. An SQLite file must be on a persistent volume that every '
            "process shares"
        )
        objections[moved_message] = f"leave the tasks in {row.database_id} behind"
    is_confirmed_copy = row.accepts_copy and not is_another  # A confirmation applies only to the adopted database.
    if is_copy and not is_confirmed_copy:
        objections[_ORBIT_COPY] = "run the copied tasks, schedules and webhooks here"
    if is_restored and not is_another and not row.accepts_copy:  # Another database cannot know the sent tasks.
        objections[_RESTORED] = "continue without the missing tasks"
    return objections


def confirm_database(namespace: str | None, database_id: str, project: ProjectGuard | None = None) -> None:
    """Accept the Orbit database that was refused last, or the project's copy. Any other id raises ConfigError."""
    project = project or ProjectGuard()
    try:
        is_confirmed = is_id(database_id) and (database_id == project.copy_id() or _switch(namespace, database_id))
        if is_confirmed:
            project.confirm()
    except DatabaseError as error:
        raise _not_ready(error) from None
    if not is_confirmed:
        raise ConfigError(f"ID must be that of the database that `manage.py orbit` refused last, not {database_id!r}")


def _switch(namespace: str | None, database_id: str) -> bool:
    """Adopt the database if it was refused last. Return whether it is now the adopted one."""
    rows = _databases().filter(namespace=namespace)
    rows.filter(refused_id=database_id).update(database_id=database_id, refused_id="", accepts_copy=True)
    return rows.filter(database_id=database_id).exists()


def _databases() -> QuerySet[NodeDatabase]:
    """Read the primary database, because a replica may lag."""
    return NodeDatabase.objects.using(router.db_for_write(NodeDatabase))


def _not_ready(error: DatabaseError) -> ConfigError:
    return ConfigError(f"the project's database is not ready ({error}); run `manage.py migrate`")


def left_in_development() -> set[str]:
    """Return the IDs of the development server's tasks, and warn if some are unfinished."""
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
