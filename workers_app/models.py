"""Stores the workers' sessions. A worker's attempts are not recorded in its session, but in the task rows."""

from typing import Final, NamedTuple

from django.db import models

from tasks_app import limits
from tasks_app.fields import ExactTextField, IdField, InstantField, LongTextField, Reference
from tasks_app.models.constraints import exactly_when, in_range
from tasks_app.models.tenancy import Namespace

# A session's `sdk` column has the SDK's version. This mark and the application's version may follow it.
APP_VERSION_MARK: Final = " app/"
CLOSE_REASON_LENGTH_MAX: Final = 255


class Versions(NamedTuple):
    sdk: str
    app: str

    @classmethod
    def parse(cls, reported: str | None) -> Versions:
        sdk, _mark, app = (reported or "").partition(APP_VERSION_MARK)
        return cls(sdk, app)


class WorkerSession(models.Model):
    """One session of a worker. Only the connection in `connection_id` can act for it."""

    session_id = IdField(primary_key=True, db_comment="32 hex digits, time-ordered")
    namespace = Reference(Namespace, db_comment="the namespace that it belongs to")
    credential_id = IdField(db_comment="the credential that opened it; no other can resume it")
    worker_name = ExactTextField(max_length=128, db_comment="the name that the worker announced, for display")
    sdk = ExactTextField(max_length=128, null=True, db_comment="the SDK that the worker announced")
    capacity = models.IntegerField(db_comment="maximum number of attempts at once; 0: paused by the worker")
    queue_ids = LongTextField(db_comment="JSON list of queue ids")
    handlers = LongTextField(db_comment="JSON list of [handler, handler_version]")
    resource_keys = models.BooleanField(db_comment="whether the worker accepts tasks with a resource key")
    steps = models.BooleanField(db_default=False, db_comment="whether the worker supports recorded steps")
    normal_reserved_slots = models.IntegerField(
        default=0, db_comment="under STRICT, slots that priorities above 0 cannot use"
    )
    draining = models.BooleanField(default=False, db_comment="whether the worker has asked for no more tasks")
    drain_requested_at = InstantField(
        null=True, db_comment="when an operator asked the worker to drain; cleared by the next hello"
    )
    node_id = ExactTextField(max_length=64, db_comment="the node of the latest connection")
    connection_id = IdField(null=True, db_comment="the current connection; NULL: disconnected")
    opened_at = InstantField(db_comment="time of the first hello, in microseconds since the epoch")
    connected_at = InstantField(db_comment="time of the latest hello")
    seen_at = InstantField(db_comment="when the node last confirmed the connection")
    disconnected_at = InstantField(null=True, db_comment="when the last connection was lost; NULL while connected")
    closed_at = InstantField(null=True, db_comment="when a server last closed a connection; kept after a reconnect")
    close_code = models.SmallIntegerField(null=True, db_comment="the WebSocket code of that close")
    close_reason = ExactTextField(max_length=CLOSE_REASON_LENGTH_MAX, null=True, db_comment="the reason for that close")

    class Meta:
        db_table = "orbit_worker_session"
        permissions = [("drain_workersession", "Can drain worker sessions")]
        constraints = [
            in_range("worker_session_capacity_in_range", "capacity", 0, limits.CAPACITY_MAX),
            in_range("worker_session_reserved_slots_in_range", "normal_reserved_slots", 0, limits.CAPACITY_MAX),
            exactly_when(
                "worker_session_disconnected_at_iff_unconnected",
                "disconnected_at",
                condition=models.Q(connection_id__isnull=True),
            ),
            exactly_when(
                "worker_session_closed_at_iff_close_code", "closed_at", condition=models.Q(close_code__isnull=False)
            ),
        ]
        indexes = [
            models.Index(fields=["namespace", "session_id"], name="worker_session_in_namespace"),
            models.Index(fields=["disconnected_at"], name="worker_session_to_prune"),
        ]

    def __str__(self) -> str:
        return f"{self.worker_name} ({self.session_id})"

    @property
    def versions(self) -> Versions:
        return Versions.parse(self.sdk)
