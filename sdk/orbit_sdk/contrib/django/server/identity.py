"""Records which Orbit database a project uses, and refuses any other until someone confirms the change.

A second database would fire every schedule again, and would not know the tasks that wait in the first.
"""

import logging
import threading
from collections.abc import Callable

from django.db import Error as DatabaseError
from django.db import connections, router
from django.db.models import QuerySet

from orbit_sdk.contrib.django.destinations import destination_of
from orbit_sdk.contrib.django.models import OutboxEntry, OutboxState
from orbit_sdk.contrib.django.pooling import release_connections
from orbit_sdk.contrib.django.server.copies import ProjectGuard
from orbit_sdk.contrib.django.server.development_tasks import left_in_development
from orbit_sdk.contrib.django.server.models import NodeDatabase
from orbit_sdk.encoding.names import is_id
from orbit_sdk.errors import ConfigError
from orbit_sdk.worker.databases.guard import own_statements

_log = logging.getLogger("orbit_sdk.node")
RECENT_ENTRIES = 1000  # Entries are not sent strictly in order, and the calls of a unique task share an older id.
_RESTORED = (
    "Orbit's database does not know a task that the outbox has sent. Either the task went to another server, such as "
    "the development server, or this is a restored backup, which repeats the work done since. To use it as it is"
)


class DatabaseGuard:
    """Checks the database of one command's node. If a node that has served must stop, `stop` is called once."""

    def __init__(self, alias: str, namespace: str, stop: Callable[[], None]) -> None:
        self.refusal = ""  # why `stop` was called
        self._alias = alias
        self._namespace = namespace
        self._stop = stop
        self._admitted_id = ""
        self._lock = threading.Lock()

    @own_statements()
    def last_sent(self) -> str | None:
        """The id of a recent task that the project's Orbit database must know, if any. Raises ConfigError."""
        entries = OutboxEntry.objects.using(router.db_for_write(OutboxEntry))
        sent = entries.filter(state=OutboxState.SENT, destination=destination_of(self._alias)).order_by("-pk")
        elsewhere = left_in_development()
        try:
            if not _databases().filter(namespace=self._namespace).exists():
                return None  # The entries went to a server that the project used before.
            recent = set(sent.values_list("task_id", flat=True)[:RECENT_ENTRIES])
            return max(filter(is_id, recent - elsewhere), default=None)
        except DatabaseError as error:
            raise _not_ready(error) from None
        finally:
            release_connections()

    @own_statements()
    def outbox(self) -> dict[str, str | bool]:
        """Describes the project to its node, which refuses a namespace that has another outbox. Raises ConfigError."""
        project = ProjectGuard()
        try:
            is_new = project.is_copy() or not _databases().filter(namespace=self._namespace).exists()
            return {"fingerprint": project.outbox_fingerprint(), "is_new": is_new}
        except DatabaseError as error:
            raise _not_ready(error) from None
        finally:
            release_connections()

    @own_statements()
    def admit(self, database_id: str, is_copy: bool = False, is_restored: bool = False) -> None:
        """Raises ConfigError unless a starting node may serve this database. A project adopts its first one."""
        if database_id == self._admitted_id and not is_copy:
            return  # The node was restarted, which must also work while the project's database is down.
        objection = self._record(database_id, is_copy, is_restored)
        if not objection:
            self._admitted_id = database_id
            return
        backend = "" if self._alias == "default" else f" --backend {self._alias}"
        refusal = f"{objection}, run `manage.py orbit_confirm_database{backend} {database_id}`"
        if is_copy or objection == _RESTORED:
            refusal += f". If you have restored a backup, run `manage.py orbit_recover{backend}` instead"
        if self._admitted_id:
            self._refuse(refusal)
        raise ConfigError(refusal)

    def is_current(self) -> bool:
        """Whether the project still uses the admitted database. It is assumed to while that cannot be read."""
        if admitted_id := self._admitted_id:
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
        """Call this when the node is ready, so that the next copy needs its own confirmation. Raises ConfigError."""
        try:
            _databases().filter(namespace=self._namespace, accepts_copy=True).update(accepts_copy=False)
        except DatabaseError as error:
            raise _not_ready(error) from None
        finally:
            release_connections()

    def _record(self, database_id: str, is_copy: bool, is_restored: bool) -> str:
        """Record the database as adopted or as refused, and return the reason for a refusal."""
        try:
            row, _ = _databases().get_or_create(namespace=self._namespace, defaults={"database_id": database_id})
            if objection := _objection(row, database_id, is_copy, is_restored):
                _databases().filter(pk=row.pk).update(refused_id=database_id)
            else:
                ProjectGuard().require_original()
        except DatabaseError as error:
            raise _not_ready(error) from None
        finally:
            connections.close_all()  # The node's thread would otherwise keep a connection of the project's pool.
        return objection

    def _refuse(self, refusal: str) -> None:
        with self._lock:
            if not self.refusal:
                self.refusal = refusal
                _log.error("stopping: %s", refusal)
                self._stop()


def _objection(row: NodeDatabase, database_id: str, is_copy: bool, is_restored: bool) -> str:
    if ProjectGuard().is_copy():
        return (
            "the project's database is a copy, and may repeat the work of the original. Check that NODE does not lead "
            "to the original's Orbit database. To run the copied tasks, schedules and webhooks here"
        )
    if row.database_id != database_id:
        return (
            f"NODE leads to the Orbit database {database_id}{', which is a copy' if is_copy else ''}, but the tasks of "
            f'{row.namespace} are in {row.database_id}. Check NODE["DATABASE_URL"]. An SQLite file must be on a '
            "persistent volume that every process shares. To use this database and leave the other one's tasks behind"
        )
    if is_copy and not row.accepts_copy:
        return (
            "Orbit's database is a copy, and may repeat the work of the original. "
            "To run the copied tasks, schedules and webhooks here"
        )
    return _RESTORED if is_restored and not row.accepts_copy else ""


def confirm_database(namespace: str | None, database_id: str, project: ProjectGuard | None = None) -> None:
    """Accept the database that was refused last. Raises ConfigError for another id, so that a typo stops nothing."""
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
    rows = _databases().filter(namespace=namespace)
    rows.filter(refused_id=database_id).update(database_id=database_id, refused_id="", accepts_copy=True)
    return rows.filter(database_id=database_id).exists()


def _databases() -> QuerySet[NodeDatabase]:
    """The table on the primary database, because a replica may lag."""
    return NodeDatabase.objects.using(router.db_for_write(NodeDatabase))


def _not_ready(error: DatabaseError) -> ConfigError:
    return ConfigError(f"the project's database is not ready ({error}); run `manage.py migrate`")
