"""The words of the lifecycle's tests: create, report, delete, recover, look. Everything goes through the domain."""

import itertools
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, Self

from django.db import DatabaseError
from django.db.models import F
from jsonschema import Draft202012Validator

from lifecycle_app.domain import deletion, delivery, ownership, reconciliation, recovery, reporting, storage_nodes
from lifecycle_app.domain.creation import Generation
from lifecycle_app.domain.ownership import Owner
from lifecycle_app.domain.storage_nodes import Connected
from lifecycle_app.evidence import entries_of
from lifecycle_app.models import LifecycleTask, Notification, OperationIntent, UsageEntry, WeeklyUsage
from lifecycle_app.node_protocol.messages import Command, ReportedTask, TaskReport
from lifecycle_app.states import AckResult, Decision, IntentState, NodeStatus, StorageProtocol
from lifecycle_app.upstream import HttpUpstream, Upstream
from tasks_app import ids
from tasks_app.domain.audit import Actor
from tasks_app.instants import US_PER_SECOND, process_now_us
from tasks_app.models import ActorKind, AuditEntry, Namespace, Node
from tests.tasks_app.api.openapi_conformance import document
from tests.tasks_app.concurrency import beside
from tests.tasks_app.factories import Tenant, make_tenant, rows_of
from tools.lifecycle_fakes import upstream as fake

_numbers = itertools.count(1)
ACTOR = Actor(ActorKind.CREDENTIAL, "tests")
GID = 7


class UpstreamPlay(fake.FakeUpstream):
    """The scripted upstream, served by a thread of this process, and the adapter that talks to it."""

    def __enter__(self) -> Self:
        self._server, url = fake.start(self)
        self.adapter = HttpUpstream(url=url, timeout_ms=10_000, token=self.token)
        return self

    def __exit__(self, *unused: object) -> None:
        self._server.shutdown()
        self._server.server_close()

    def will(self, step: str, gid: int, word: str) -> None:
        self.script({step: {str(gid): [word]}})

    def asked(self) -> list[tuple[str, str]]:
        return [(entry["step"], entry["gid"]) for entry in self.journal if entry["step"] != "effect"]

    def effects(self, gid: int) -> list[str]:
        return list(self.submissions.get(str(gid), []))

    control = fake.FakeUpstream.snapshot

    def meanwhile(self, **actions: Callable[[], object]) -> Any:
        """An adapter that runs an action, on another database connection, before the call that it is named after."""

        def calling(step: str) -> Callable[..., Any]:
            def call(*arguments: Any, **more: Any) -> Any:
                if step in actions:
                    beside(actions[step]).result()
                return getattr(self.adapter, step)(*arguments, **more)

            return call

        return SimpleNamespace(prepare=calling("prepare"), submit=calling("submit"))


@dataclass
class Site:
    """One namespace on one Orbit node."""

    tenant: Tenant
    owner: Owner
    play: UpstreamPlay

    @property
    def namespace_id(self) -> str:
        return self.tenant.namespace_id

    # -- AdminActions

    def create(self, gid: int, *, requester: str = "ana", name: str = "", upstream: Upstream | None = None) -> str:
        generation = Generation(self.namespace_id, gid, name or f"gallery {gid}", requester, self.owner, ACTOR)
        return generation.create(upstream or self.play.adapter)

    def delete(self, gid: int) -> str | None:
        """Returns the id of the delete."""
        deletion.request_delete(self.namespace_id, gid, actor=ACTOR)
        return self.intent(gid).delete_operation_id

    def verdict(self, gid: int, decision: Decision, reason: str = "looked", **seen: Any) -> reconciliation.Verdict:
        intent = self.intent(gid)
        operation_id, state = seen.get("operation_id", intent.operation_id), seen.get("state", intent.state)
        return reconciliation.Verdict(self.namespace_id, gid, operation_id, IntentState(state), decision, reason)

    def reconcile(self, gid: int, decision: Decision, **more: Any) -> Any:
        return reconciliation.reconcile(self.verdict(gid, decision, **more), upstream=self.play.adapter, actor=ACTOR)

    def recover(self) -> Counter[str]:
        return recovery.sweep(self.owner)

    def take_for_dead(self, gid: int) -> Counter[str]:
        """Recovery judges the intent as if its owner were gone."""
        self.put(gid, owner_incarnation=new_id())
        return self.recover()

    def connect(
        self, name: str = "node-1", *, protocol: StorageProtocol = StorageProtocol.V2, owner: Owner | None = None
    ) -> Connected:
        connected = storage_nodes.connect(self.tenant.principal, name, token="", owner=owner or self.owner)
        assert storage_nodes.negotiated(connected, protocol)
        return connected

    def commands(self, node: Connected, protocol: StorageProtocol = StorageProtocol.V2) -> list[Command]:
        """What the node is sent now."""
        delivery.assign_waiting([self.namespace_id])
        return delivery.take_commands(node, protocol)

    def report(
        self, node: Connected, *tasks: ReportedTask, revision: int | None = 1, report_id: str | None = ""
    ) -> AckResult | None:
        identity = f"report-{next(_numbers)}" if report_id == "" else report_id
        return reporting.apply_report(node, TaskReport(identity, revision, tasks))

    def limit(self, per_week: int) -> None:
        Namespace.objects.filter(namespace_id=self.namespace_id).update(weekly_limit=per_week)

    def put(self, gid: int, **columns: Any) -> None:
        """Changes an intent behind the domain's back: what a crash or an older site left."""
        OperationIntent.objects.of(self.namespace_id, gid).update(**columns)

    # -- A gid in each of its states

    def submitted(self, gid: int, **more: Any) -> OperationIntent:
        assert self.create(gid, **more) is IntentState.SUBMITTED
        return self.intent(gid)

    def unknown(self, gid: int, word: str = "drop_after_effect", **more: Any) -> OperationIntent:
        self.play.will("submit", gid, word)
        assert self.create(gid, **more) is IntentState.UNKNOWN
        return self.intent(gid)

    def delivered(self, gid: int, name: str = "node-1") -> tuple[str, Connected]:
        """Submitted and sent to a storage node that connects now; its operation id, and the node."""
        operation_id, node = self.submitted(gid).operation_id, self.connect(name)
        assert self.commands(node)
        return operation_id, node

    def deleted(self, gid: int) -> OperationIntent:
        _, node = self.delivered(gid)
        assert self.report(node, confirm(gid, self.delete(gid))) is AckResult.APPLIED
        return self.intent(gid)

    def fit_for(self, gid: int, decision: Decision) -> OperationIntent:
        """An intent that the decision fits; a certain one is on the storage node "first", and "second" is idle."""
        if decision not in (Decision.DELETED, Decision.REASSIGN):
            return self.unknown(gid)
        self.delivered(gid, "first")
        self.connect("second")
        if decision is Decision.DELETED:
            self.delete(gid)
        return self.intent(gid)

    def old_row(self, gid: int, **columns: Any) -> None:
        """A row that an older site left: it never had an intent."""
        now = process_now_us()
        columns = {"name": "old", "requester": "ana", "status": "COMPLETE", "progress": 100, **columns}
        LifecycleTask.objects.create(
            task_id=new_id(), namespace_id=self.namespace_id, gid=gid, created_at=now, updated_at=now, **columns
        )

    # -- Looking

    def intent(self, gid: int) -> OperationIntent:
        return OperationIntent.objects.of(self.namespace_id, gid).get()

    def row(self, gid: int) -> LifecycleTask:
        return LifecycleTask.objects.of(self.namespace_id, gid).get()

    def has_intent(self, gid: int) -> bool:
        return OperationIntent.objects.of(self.namespace_id, gid).exists()

    def has_row(self, gid: int) -> bool:
        return LifecycleTask.objects.of(self.namespace_id, gid).exists()

    def has_nothing(self, gid: int) -> bool:
        return not (self.has_intent(gid) or self.has_row(gid))

    def shown(self, gid: int) -> str:
        return self.row(gid).status

    def state(self, gid: int) -> str:
        return self.intent(gid).state

    def evidence(self, gid: int) -> list[dict[str, Any]]:
        """Fails for an entry with a field that the OpenAPI document does not describe."""
        entries, components = entries_of(self.intent(gid).evidence), document()["components"]
        schema = components["schemas"]["Operation"]["properties"]["evidence"]["items"]
        validator = Draft202012Validator({**schema, "additionalProperties": False, "components": components})
        for entry in entries:
            validator.validate(entry)
        return entries

    def usage(self, gid: int) -> list[UsageEntry]:
        return list(UsageEntry.objects.filter(namespace_id=self.namespace_id, gid=gid))

    def used(self) -> int:
        return sum(week.quantity for week in WeeklyUsage.objects.filter(namespace=self.namespace_id, requester="ana"))

    def notified(self, gid: int) -> list[str]:
        return [one.status for one in Notification.objects.filter(namespace=self.namespace_id, gid=gid).order_by("pk")]

    def audited(self, gid: int) -> list[str]:
        entries = AuditEntry.objects.filter(namespace_id=self.namespace_id, object_type="operation", object_id=gid)
        return [entry.action for entry in entries.order_by("pk")]

    def decisions(self) -> list[AuditEntry]:
        return list(AuditEntry.objects.filter(action__startswith="operation.reconcile_"))

    def everything(self) -> list[object]:
        """What a refusal must leave as it was."""
        tables = "operation_intent lifecycle_task usage_entry weekly_usage favorite audit_entry notification".split()
        return [self.play.asked(), *(rows_of(f"orbit_{table}") for table in tables)]


def make_site(play: UpstreamPlay) -> Site:
    return Site(make_tenant(), alive(), play)


def alive(owner: Owner | None = None, *, seconds_ago: int = 0) -> Owner:
    """An Orbit node, a new one unless it is given, that had its heartbeat then."""
    owner = owner or Owner(f"orbit-{next(_numbers)}", new_id())
    ownership.beat(owner, roles="api nodes", take_name=True)
    if seconds_ago:
        Node.objects.filter(pk=owner.node_id).update(heartbeat_at=F("heartbeat_at") - seconds_ago * US_PER_SECOND)
    return owner


def new_id() -> str:
    return ids.new_id(process_now_us())


def database_fails() -> None:
    """For a crash point."""
    raise DatabaseError("the disk is full")


# -- Entries of reports


def progress(gid: int, operation_id: str | None, status: int = 1, percent: int | None = None) -> ReportedTask:
    return ReportedTask(gid, NodeStatus(status), percent, operation_id=operation_id)


def confirm(gid: int, delete_operation_id: str | None) -> ReportedTask:
    return ReportedTask(gid, deleted=True, operation_id=delete_operation_id)


def failure(gid: int, delete_operation_id: str | None, error: str = "the files are in use") -> ReportedTask:
    return ReportedTask(gid, error=error, operation_id=delete_operation_id)
