"""Runs the lifecycle's periodic work: heartbeats, recovery and notifications.

Every process that may submit a download needs a heartbeat and the recovery. Its first heartbeat takes its *name*, the
node id, from any earlier process. That process is then *fenced*: its heartbeats are no longer recorded.
"""

import threading
import time
from collections.abc import Callable, Collection

from django.conf import settings

from lifecycle_app import telemetry, wakeups
from lifecycle_app.domain import notifications, ownership, recovery
from lifecycle_app.domain.ownership import Owner
from lifecycle_app.domain.transitions import DATABASE_ERRORS
from lifecycle_app.limits import HEARTBEAT_SECONDS, RECOVERY_SWEEP_SECONDS, RETIRE_SWEEP_SECONDS
from lifecycle_app.startup import StartOrder
from tasks_app.databases import crash_points
from tasks_app.databases.error_codes import ROLLED_BACK_CODES
from tasks_app.databases.transactions import error_code, is_database_unavailable, is_lost
from tasks_app.models import NodeState
from tasks_app.observability.database_messages import safe_message
from tasks_app.observability.telemetry import loop_failing, loop_recovered
from tasks_app.runtime.first_start import NOT_MIGRATED, first_start
from tasks_app.runtime.overload import UNLOADED, Load
from tasks_app.runtime.periodic import Loop

NODES, MAINTENANCE = "nodes", "maintenance"  # the roles of a server; NODES serves the storage nodes
NOTIFY_SECONDS = 1.0
COMMIT_SECONDS_MAX = 10.0  # A server is not ready once it has tried for this long to commit a heartbeat.

_lock = threading.Lock()
_owner: Owner | None = None


def set_owner(owner: Owner) -> None:
    """Sets the identity of this process. Orbit's server calls this, and records the heartbeats itself."""
    global _owner
    _owner = owner


def current_owner() -> Owner:
    """The identity of this process. Under a plain WSGI server the first call makes one and starts its heartbeat."""
    global _owner
    with _lock:
        if _owner is None:
            owner = ownership.new_process_owner()
            ownership.beat(owner, roles="api", take_name=True)
            _owner = owner
            Loop("heartbeat", HEARTBEAT_SECONDS, lambda: _beat_and_sweep(owner)).start()
        return _owner


def _beat_and_sweep(owner: Owner) -> None:
    owns_name = ownership.beat(owner, roles="api")
    if not owns_name:
        telemetry.fenced(owner.node_id)
    recovery.sweep(owner)


class LifecycleMaintenance:
    """Call `recover_first()` once, then `start()`. `order` withholds all commands until a recovery has succeeded."""

    def __init__(
        self,
        owner: Owner,
        order: StartOrder,
        *,
        roles: Collection[str],
        load: Load = UNLOADED,
        count_workers: Callable[[], int] = lambda: 0,
    ) -> None:
        self._owner = owner
        self._order = order
        self._roles = " ".join(sorted(roles))
        self._count_workers = count_workers
        self._has_name = False
        self._refused: str | None = None
        self._uncommitted_since: float | None = None
        self._is_beat_failing = False
        # Without an upstream, this process submits nothing, so its recovery loop stops unless there are intents.
        self._is_used = settings.ORBIT.upstream_url is not None
        self._recovery = Loop("recovery", RECOVERY_SWEEP_SECONDS, self._recover, load=load)
        self._loops = [Loop("heartbeat", HEARTBEAT_SECONDS, self._beat, load=load), self._recovery]
        if settings.ORBIT.notify_url is not None and {NODES, MAINTENANCE} & set(roles):
            self._loops.append(Loop("notify", NOTIFY_SECONDS, notifications.send_due, wake=wakeups.NOTIFY, load=load))
        if MAINTENANCE in roles:
            self._loops.append(Loop("silent nodes", RETIRE_SWEEP_SECONDS, ownership.retire_silent_nodes, load=load))

    def recover_first(self) -> None:
        if first_start.holds_work():  # The database is empty, and `migrate` has not finished.
            self._order.recovery_ended(NOT_MIGRATED)
            return
        self._beat(NodeState.STARTING)
        self._recover()

    def start(self) -> None:
        for loop in self._loops:
            loop.start()

    def stop(self) -> None:
        for loop in self._loops:
            loop.stop()
        if self._has_name:
            self._beat(NodeState.STOPPED)

    def problem(self) -> str | None:
        """Returns why the server is not ready, if the database does not commit its heartbeats. `/readyz` cannot tell
        that, because its own query commits nothing.
        """
        if self._refused is None and self._is_commit_overdue():
            return f"the database has not committed this node's heartbeat within {COMMIT_SECONDS_MAX:.0f} seconds"
        return self._refused

    def _is_commit_overdue(self) -> bool:
        since = self._uncommitted_since
        return since is not None and time.monotonic() - since > COMMIT_SECONDS_MAX

    def _recover(self) -> None:
        try:
            recovery.sweep(self._owner)
            if not self._order.is_recovered:
                self._is_used = self._is_used or recovery.has_intents()
                crash_points.point("lifecycle.recovery.done")
                recovery.record_run(self._owner, None)
                self._order.recovery_ended(None)
                wakeups.DELIVER.set()
            if not self._is_used:
                self._recovery.ask_to_stop()
        except DATABASE_ERRORS as error:  # Startup continues after any database error.
            self._recovery_failed(error)

    def _recovery_failed(self, error: Exception) -> None:
        if self._order.is_recovered:
            telemetry.loop_failed("recovery", error)
            return
        # The public page shows only the exception class. The log has the driver's message.
        self._order.recovery_ended(type(error).__name__)
        if not self._is_used and is_database_unavailable(error):
            return  # The heartbeat logs the outage.
        telemetry.recovery_failed(safe_message(error))
        try:
            recovery.record_run(self._owner, str(error))
        except DATABASE_ERRORS as again:
            telemetry.loop_failed("recovery", again)

    def _beat(self, state: NodeState = NodeState.SERVING) -> None:
        workers = self._count_workers()
        if self._uncommitted_since is None:
            self._uncommitted_since = time.monotonic()
        try:
            owns_name = ownership.beat(
                self._owner, roles=self._roles, state=state, connections=workers, take_name=not self._has_name
            )
            if owns_name:
                self._has_name = True
            else:
                telemetry.fenced(self._owner.node_id)
            self._refused = self._uncommitted_since = None
            if self._is_beat_failing:
                self._is_beat_failing = False
                loop_recovered("heartbeat")
        except DATABASE_ERRORS as error:
            self._beat_failed(error)

    def _beat_failed(self, error: Exception) -> None:
        if is_lost(error) and not self._is_commit_overdue():
            # `/readyz` notices a lost connection by its own query. Counting it as a slow commit would keep the server
            # unready after the outage, until its next heartbeat.
            self._uncommitted_since = None
        code = error_code(error)
        is_transient = is_lost(error) or code in ROLLED_BACK_CODES
        self._refused = f"the database does not accept writes (error {code})" if code and not is_transient else None
        # `Loop` would log the error in the same way, but its backoff would delay the first heartbeat after an outage.
        if not self._is_beat_failing:
            self._is_beat_failing = True
            loop_failing("heartbeat", error)
