"""Rows that are valid as they stand, and the verbs of a task's life in words of the domain.

Everything here goes through the domain's own functions, but for what the API refuses to do: moving instants back.
"""

import itertools
import secrets
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from types import SimpleNamespace
from typing import Any, Self

import pytest
from django.db import connection
from msgspec import structs

from tasks_app import ids
from tasks_app.contract.retries import NEVER, RetryPolicy
from tasks_app.contract.rulings import Report
from tasks_app.databases.dialect import insert_statement
from tasks_app.databases.transactions import Tx, reading, run_transaction
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.core import reconciliation
from tasks_app.domain.core.attempts import attempts
from tasks_app.domain.core.claims import claims
from tasks_app.domain.core.claims.claims import ClaimOutcome, ClaimRequest, Offer
from tasks_app.domain.core.reconciliation import Decision, Verdict
from tasks_app.domain.core.records.rows import TaskRow
from tasks_app.domain.core.submission import submission
from tasks_app.domain.core.submission.submission import Accepted, Submission
from tasks_app.domain.core.sweeps import sweeps
from tasks_app.domain.fairness import key_settings
from tasks_app.domain.limits.key_gates import KeySettings
from tasks_app.domain.tenants import applications, credentials, queues
from tasks_app.domain.tenants.applications import NamespaceSettings
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.domain.workflows import signals, steps, trees
from tasks_app.rules.attempt_items import (
    Answer,
    AttemptRef,
    Claimant,
    ErrorReport,
    FinishItem,
    ReleaseItem,
    RenewItem,
    Result,
    Starter,
    StartItem,
    StepEvent,
    StepItem,
    Wait,
)
from tasks_app.rules.submission_request import SubmitRequest, digest
from tasks_app.states import WAITING, Action, Policy, TaskState

_numbers = itertools.count(1)

SAFE = RetryPolicy.safe(max_attempts=3)
SAFE_AT_ONCE = RetryPolicy.safe(max_attempts=5, initial_backoff_ms=0, max_backoff_ms=0)
SECOND = 1_000_000
Task = str | Offer  # a task is named by its id, or by an offer of it


def id_of(task: Task) -> str:
    return task if isinstance(task, str) else task.task.task_id


# -- who owns what


@dataclass(frozen=True)
class Tenant:
    """An application with one namespace, its first queue, and a credential for all of it."""

    application_id: str
    namespace_id: str
    policy: Policy
    queue_id: str
    credential_id: str
    token: str
    principal: Principal
    session_id: str

    def queue(self, name: str | None = None, **settings: Any) -> str:
        """Another queue; its id."""
        return make_queue(self, name, **settings)


def make_tenant(
    *, policy: str = "AGED", application: str | None = None, resource_limit: int = 1, default_priority: int = 0,
    queue: dict[str, Any] | None = None, actions: Iterable[str] = Action.values,
) -> Tenant:  # fmt: skip
    """Made by the domain once in a process; the next ones of its kind are copies, at a fifth of the cost."""
    wanted = (policy, resource_limit, default_priority, repr(queue), tuple(actions))
    if application is None and wanted in _patterns:
        return _patterns[wanted].copy()
    number = next(_numbers)

    def make(tx: Tx) -> tuple[str, str, str, credentials.IssuedCredential]:
        application_id, _ = applications.ensure_application(tx, application or f"application {number}", actor=SYSTEM)
        settings = NamespaceSettings(
            "test", Policy(policy), default_priority=default_priority, resource_limit=resource_limit
        )
        namespace_id = applications.ensure_namespace(tx, application_id, f"namespace {number}", settings, actor=SYSTEM)
        first = queues.create_in(tx, namespace_id, queues.QueueSettings("main", **(queue or {})), actor=SYSTEM)
        issued = credentials.issue_credential(
            tx, namespace_id=namespace_id, actions=wanted[-1], queue_ids=None, expires_in_seconds=None, actor=SYSTEM
        )
        return application_id, namespace_id, first.queue_id, issued

    application_id, namespace_id, queue_id, issued = run_transaction(make)
    made = Tenant(
        application_id, namespace_id, Policy(policy), queue_id, issued.credential_id, issued.token,
        credentials.authenticate(issued.token), ids.new_id(now()),
    )  # fmt: skip
    if application is None:
        _patterns[wanted] = Pattern.of(made, number)
    return made


@dataclass(frozen=True)
class Pattern:
    """A tenant as it was when it was new: its rows, by table, and the number in its names."""

    tenant: Tenant
    number: int
    rows: list[tuple[str, list[dict[str, Any]]]]

    @classmethod
    def of(cls, tenant: Tenant, number: int) -> Self:
        its = (tenant.application_id, tenant.namespace_id, tenant.queue_id, tenant.credential_id)
        rows = [
            (table, [vars(row) for row in rows_of(table, f"{column} IN (%s, %s, %s, %s)", its)])
            for table, column in (
                ("orbit_application", "application_id"),
                ("orbit_namespace", "namespace_id"),
                ("orbit_event_head", "namespace_id"),
                ("orbit_queue", "queue_id"),
                ("orbit_credential", "credential_id"),
                ("orbit_audit_entry", "object_id"),
            )
        ]
        return cls(tenant, number, rows)

    def copy(self) -> Tenant:
        """Another tenant like it, with ids, names, times and a token of its own."""
        old, number = self.tenant, next(_numbers)
        token = credentials.TOKEN_MARK + secrets.token_urlsafe(credentials.TOKEN_BYTES)

        def write(tx: Tx) -> Tenant:
            of_old = (old.application_id, old.namespace_id, old.queue_id, old.credential_id)
            given = {one: ids.new_id(tx.now_us) for one in of_old}

            def anew(column: str, value: Any) -> Any:
                if column == "audit_id":
                    return ids.new_id(tx.now_us)
                if column.endswith("_at") and value:
                    return tx.now_us
                if column in ("name", "data"):
                    return value.replace(f"application {self.number}", f"application {number}").replace(
                        f"namespace {self.number}", f"namespace {number}"
                    )
                return given.get(value, value)

            of_token = {
                "token_digest": credentials.token_digest(token),
                "token_prefix": token[: credentials.TOKEN_PREFIX_LENGTH],
            }
            tx.script(
                [
                    insert_statement(
                        table,
                        list(rows[0]),
                        [[of_token.get(name) or anew(name, value) for name, value in row.items()] for row in rows],
                    )
                    for table, rows in self.rows
                ]
            )
            application_id, namespace_id, queue_id, credential_id = given.values()
            principal = replace(
                old.principal, application_id=application_id, namespace_id=namespace_id, credential_id=credential_id
            )
            return Tenant(
                application_id, namespace_id, old.policy, queue_id, credential_id, token, principal,
                ids.new_id(tx.now_us),
            )  # fmt: skip

        return run_transaction(write)


_patterns: dict[Any, Pattern] = {}


def make_queue(tenant: Tenant, name: str | None = None, **settings: Any) -> str:
    wanted = queues.QueueSettings(name or f"queue {next(_numbers)}", **settings)
    return run_transaction(lambda tx: queues.create_in(tx, tenant.namespace_id, wanted, actor=SYSTEM)).queue_id


def make_credential(
    tenant: Tenant, *, actions: Iterable[str] = Action.values, queue_ids: Sequence[str] | None = None
) -> Principal:
    wanted = {"namespace_id": tenant.namespace_id, "actions": actions, "queue_ids": queue_ids}
    return credentials.authenticate(
        run_transaction(lambda tx: credentials.issue_credential(tx, **wanted, actor=SYSTEM)).token
    )


def revoke(tenant: Tenant) -> None:
    run_transaction(lambda tx: credentials.revoke_credential(tx, tenant.credential_id, actor=SYSTEM))


def set_quotas(tenant: Tenant, **quotas: Any) -> None:
    run_transaction(lambda tx: applications.set_application_quotas(tx, tenant.application_id, quotas, actor=SYSTEM))


def change_queue(tenant: Tenant, queue_id: str | None = None, **changes: Any) -> None:
    queue = queues.get(tenant.principal, queue_id or tenant.queue_id)
    queues.change(tenant.principal, queue.queue_id, changes, revision=queue.revision, actor=SYSTEM)


def set_key(tenant: Tenant, key: str, **settings: Any) -> None:
    """Replaces the settings of a fairness key of the tenant's first queue."""

    def store(tx: Tx) -> None:
        queues.get(tenant.principal, tenant.queue_id, lock=True)
        key_settings.store(tx, tenant.queue_id, key, KeySettings(**settings))

    run_transaction(store)


def pause(tenant: Tenant, queue_id: str | None = None) -> None:
    queues.pause(tenant.principal, queue_id or tenant.queue_id, reason=None, actor=SYSTEM)


# -- accept


def request(tenant: Tenant, **fields: Any) -> SubmitRequest:
    """A task object with every required member; `fields` are those of `SubmitRequest`."""
    wanted = SubmitRequest(
        queue_id=tenant.queue_id, handler="h", handler_version="1", payload_version="1", payload='{"n": 1}', retry=NEVER
    )
    return structs.replace(wanted, **fields)


def submission_of(tenant: Tenant, key: str | None = None, **fields: Any) -> Submission:
    wanted = request(tenant, **fields)
    return Submission(key or f"key-{next(_numbers)}", wanted, digest(wanted, tenant.policy))


def accept(tenant: Tenant, *, key: str | None = None, principal: Principal | None = None, **fields: Any) -> Accepted:
    """What the caller of one submit gets."""
    return submission.accept(principal or tenant.principal, submission_of(tenant, key, **fields))


def submit_together(tenant: Tenant, *tasks: dict[str, Any]) -> list[str]:
    """Many tasks in one transaction, each with the fields of `SubmitRequest`; their ids."""
    outcomes = submission.accept_some(tenant.principal, [submission_of(tenant, **fields) for fields in tasks])
    refusals = [outcome for outcome in outcomes if not isinstance(outcome, Accepted)]
    assert not refusals, refusals
    assert len(outcomes) == len(tasks)
    return [outcome.receipt.task_id for outcome in outcomes]


def submit_many(tenant: Tenant, count: int, **fields: Any) -> list[str]:
    return submit_together(tenant, *[fields] * count)


def submit(tenant: Tenant, **fields: Any) -> str:
    """A committed task; its id."""
    return accept(tenant, **fields).receipt.task_id


# -- claim, start, finish


def order(
    tenant: Tenant,
    *,
    limit: int = 1,
    queue_ids: Sequence[str] | None = None,
    handlers: Sequence[str] = ("h",),
    resource_keys: bool = True,
    session_id: str | None = None,
    supports_steps: bool = False,
    **more: Any,
) -> ClaimRequest:
    known = {
        (row.handler, bool(row.with_steps)): row.handler_ref
        for row in rows_of("orbit_handler", "namespace_id = %s", [tenant.namespace_id])
    }
    lines = [(name, recorded) for name in handlers for recorded in (False, True)[: 1 + supports_steps]]
    claimant = Claimant(
        application_id=tenant.application_id,
        namespace_id=tenant.namespace_id,
        queue_ids=tuple(queue_ids or (tenant.queue_id,)),
        handler_refs=tuple(known[line] for line in lines if line in known),
        resource_keys=resource_keys,
        policy=tenant.policy,
        session_id=session_id or tenant.session_id,
    )
    return ClaimRequest(claimant, claimant.queue_ids, limit, **more)


def claim(tenant: Tenant, **more: Any) -> ClaimOutcome:
    return claims.claim(order(tenant, **more))


def claim_ids(tenant: Tenant, **more: Any) -> list[str]:
    """The tasks of one claim, in the order in which they are offered."""
    return [offer.task.task_id for offer in claim(tenant, **more).offers]


def claim_one(tenant: Tenant, **more: Any) -> Offer:
    outcome = claim(tenant, limit=1, **more)
    assert len(outcome.offers) == 1, f"nothing was claimed: {outcome.reason}"
    return outcome.offers[0]


def held(offer: Offer, **changes: Any) -> AttemptRef:
    """The attempt as its holder names it."""
    assert offer.task.attempt_id is not None
    named = AttemptRef(offer.task.task_id, offer.task.attempt_id, offer.task.fencing_token, offer.task.namespace_id)
    return replace(named, **changes)


def starter(tenant: Tenant, **changes: Any) -> Starter:
    return replace(Starter(tenant.credential_id, tenant.session_id, "worker"), **changes)


def start(tenant: Tenant, offer: Offer, **changes: Any) -> Result:
    return start_all(tenant, [offer], **changes)[0]


def start_all(tenant: Tenant, offers: Sequence[Offer], **changes: Any) -> list[Result]:
    return attempts.move([StartItem(held(offer, **changes), starter(tenant)) for offer in offers])


def start_knowing_steps(tenant: Tenant, *offers: Offer) -> list[Result]:
    return attempts.move([StartItem(held(offer), starter(tenant, supports_steps=True)) for offer in offers])


def run_one(tenant: Tenant, **more: Any) -> Offer:
    """A task that runs now."""
    offer = claim_one(tenant, **more)
    assert start(tenant, offer).answer is Answer.STARTED
    return offer


def run_all(tenant: Tenant, limit: int) -> Sequence[Offer]:
    """Claims and starts up to `limit` tasks."""
    offers = claim(tenant, limit=limit).offers
    start_all(tenant, offers)
    return offers


def reserved(tenant: Tenant, **fields: Any) -> Offer:
    """Submits a task and claims it; nothing else may be ahead of it."""
    submit(tenant, **fields)
    return claim_one(tenant)


def running(tenant: Tenant, **fields: Any) -> Offer:
    """Submits a task and starts it; nothing else may be ahead of it."""
    submit(tenant, **fields)
    return run_one(tenant)


def in_state(tenant: Tenant, wanted: TaskState, **fields: Any) -> Any:
    """A new task that the domain has brought into that state: its offer if it was claimed, else its id."""
    task: Any = submit(tenant, delay_ms=60_000 if wanted is TaskState.SCHEDULED else None, **fields)
    if wanted is TaskState.CANCELED:
        cancel(tenant, task)
    elif wanted is TaskState.EXPIRED:
        expire(task)
    elif wanted is TaskState.RESERVED:
        task = claim_one(tenant)
    elif wanted not in WAITING:
        task = run_one(tenant)
    if wanted is TaskState.UNKNOWN:
        lose(task)
    elif wanted in (TaskState.SUCCEEDED, TaskState.FAILED):
        finish(task, Report[wanted], retryable=False)
    assert state(task) is wanted
    return task


def finish(offer: Offer, report: Report = Report.SUCCEEDED, **more: Any) -> Result:
    return attempts.move([report_of(offer, report, **more)])[0]


def report_of(
    offer: Offer, report: Report = Report.SUCCEEDED, *, error_code: str | None = None,
    error_message: str = "it broke", error_details: str | None = None, **more: Any,
) -> FinishItem:  # fmt: skip
    code = error_code or ("BROKEN" if report is Report.FAILED else None)
    return FinishItem(
        held(offer), report, error=ErrorReport(code, error_message, error_details) if code else None, **more
    )


def renew(offer: Offer, **more: Any) -> Result:
    return attempts.renew([RenewItem(held(offer), **more)])[0]


def step(offer: Offer, name: str, event: StepEvent = StepEvent.DONE, result: str | None = None, **more: Any) -> Result:
    return steps.record([StepItem(held(offer), name, event, result, **more)])[0]


def wait(offer: Offer, *signals: str, until: int | None = None, children: bool = False) -> Result:
    """The attempt ends in a wait."""
    return attempts.move([FinishItem(held(offer), Report.WAITING, wait=Wait(until, signals, children))])[0]


def child_of(parent: Offer) -> dict[str, Any]:
    return {"parent_task_id": parent.task.task_id, "parent_fencing_token": str(parent.task.fencing_token)}


def submit_child(tenant: Tenant, parent: Offer, **fields: Any) -> str:
    return submit(tenant, **child_of(parent), **fields)


def signal(tenant: Tenant, task: Task, name: str, payload: str = "null", *, key: str | None = None) -> None:
    signals.signal(tenant.principal, id_of(task), name, payload, key=key or f"key-{next(_numbers)}", actor=SYSTEM)


def release(*offers: Offer, **changes: Any) -> list[Result]:
    return attempts.move([ReleaseItem(held(offer, **changes)) for offer in offers])


def lose(offer: Offer) -> None:
    """The lease ends and a sweep notices."""
    expire_lease(offer)
    sweep()


def expire(task: Task) -> None:
    """The deadline passes and a sweep notices."""
    pass_deadline(task)
    sweep()


def come_due(task: Task) -> None:
    due(task, seconds_ago=0)
    sweep()


def sweep() -> int:
    """Sweeps until nothing is due; how many tasks changed."""
    return sum(iter(lambda: sweeps.sweep_due().changed, 0))


def cancel(
    tenant: Tenant,
    task: Task,
    *,
    revision: int | None = None,
    reason: str | None = None,
    scope: trees.Scope = trees.Scope.TASK,
) -> SimpleNamespace:
    seen = row(task).revision if revision is None else revision
    trees.cancel_task(tenant.principal, id_of(task), trees.Cancel(SYSTEM, reason, scope, seen))
    return row(task)


def reconcile(tenant: Tenant, task: Task, decision: Decision, *, revision: int | None = None, **more: Any) -> TaskRow:
    seen = row(task).revision if revision is None else revision
    verdict = Verdict(decision, more.pop("reason", "looked at it"), **more)
    return reconciliation.reconcile(tenant.principal, id_of(task), verdict, revision=seen, actor=SYSTEM)


# -- looking at rows


def rows_of(table: str, where: str = "1 = 1", params: Sequence[Any] = ()) -> list[SimpleNamespace]:
    """Raw rows: instants are integers, states are words."""
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT * FROM {table} WHERE {where}", list(params))
        names = [column[0] for column in cursor.description]
        return [SimpleNamespace(**dict(zip(names, values, strict=True))) for values in cursor.fetchall()]


def execute(sql: str, params: Sequence[Any] | None = None) -> None:
    with connection.cursor() as cursor:
        cursor.execute(sql, params)


def row(task: Task) -> SimpleNamespace:
    (found,) = rows_of("orbit_task", "task_id = %s", [id_of(task)])
    found.state = TaskState(found.state)
    return found


def state(task: Task) -> TaskState:
    return row(task).state


def attempts_of(task: Task) -> list[SimpleNamespace]:
    return rows_of("orbit_attempt", "task_id = %s ORDER BY number", [id_of(task)])


def events_of(task: Task) -> list[str]:
    """The types of its events, oldest first."""
    return [event.type for event in rows_of("orbit_event", "task_id = %s ORDER BY event_id", [id_of(task)])]


def queue_row(queue_id: str) -> SimpleNamespace:
    return rows_of("orbit_queue", "queue_id = %s", [queue_id])[0]


def application_row(tenant: Tenant) -> SimpleNamespace:
    return rows_of("orbit_application", "application_id = %s", [tenant.application_id])[0]


def key_row(tenant: Tenant, resource_key: str = "k") -> SimpleNamespace:
    where = "namespace_id = %s AND resource_key = %s"
    return rows_of("orbit_resource_key", where, [tenant.namespace_id, resource_key])[0]


def snapshot() -> dict[str, list[Any]]:
    """Everything in the tables that verbs write, to say that nothing changed."""
    tables = (
        "orbit_task", "orbit_attempt", "orbit_event", "orbit_audit_entry", "orbit_idempotency_record", "orbit_queue",
        "orbit_application", "orbit_resource_key", "orbit_fairness_key", "orbit_key_backlog", "orbit_count_part",
    )  # fmt: skip
    return {table: sorted(map(repr, rows_of(table))) for table in tables}


@contextmanager
def nothing_changes() -> Iterator[None]:
    before = snapshot()
    yield
    assert snapshot() == before


@contextmanager
def refused(error: type[Exception], match: str | None = None) -> Iterator[pytest.ExceptionInfo[Any]]:
    """The block raises `error` and changes nothing."""
    with nothing_changes(), pytest.raises(error, match=match) as raised:
        yield raised


# -- time


def now() -> int:
    """The database's clock, as the verbs read it."""
    with reading() as tx:
        return tx.now_us


def set_columns(task: Task, **columns: Any) -> None:
    assignments = ", ".join(f"{name} = %s" for name in columns)
    execute(f"UPDATE orbit_task SET {assignments} WHERE task_id = %s", [*columns.values(), id_of(task)])


def due(task: Task, *, seconds_ago: float, at: int | None = None) -> None:
    """Sets `available_at` back, which the API refuses to do: the table of the AGED order is about such rows."""
    set_columns(task, available_at=(now() if at is None else at) - round(seconds_ago * SECOND))


def expire_lease(task: Task) -> None:
    """The lease (reservation or running) ended just now."""
    set_columns(task, lease_until=now())


def pass_deadline(task: Task) -> None:
    set_columns(task, deadline_at=now())


def pass_attempt_timeout(task: Task) -> None:
    """The running attempt began so long ago that its time-out has just passed."""
    set_columns(task, started_at=now() - row(task).attempt_timeout_ms * 1000)


# -- long lines

_GENERATED = {"dispatch_at", "wake_at", "attention"}
_DIGITS = "(" + " UNION ALL ".join(f"SELECT {digit} AS n" for digit in range(10)) + ")"


def history(task: Task, count: int) -> None:
    """Like `backlog`, for a task that ended without an attempt. The IDs of the copies precede all others."""
    finished = row(task)
    backlog(finished.task_id, count)
    for table, key in (("orbit_queue", "queue_id"), ("orbit_application", "application_id")):
        execute(f"UPDATE {table} SET unfinished = unfinished - {count} WHERE {key} = %s", [getattr(finished, key)])


def backlog(task_id: str, count: int) -> None:
    """Copies of a waiting task, `count` of them (a power of ten), each a microsecond ahead of the next and all ahead of
    it in line. Written straight into the tables: accepting them would take minutes.
    """
    places = len(str(count)) - 1
    assert count == 10**places
    number = " + ".join(f"d{place}.n * {10**place}" for place in range(places))
    numbers = ", ".join(f"{_DIGITS} d{place}" for place in range(places))
    copy_id = {
        "mysql": f"LPAD(HEX({number}), 32, '0')",
        "postgresql": f"LPAD(TO_HEX({number}), 32, '0')",
        "sqlite": f"printf('%%032x', {number})",
    }[connection.vendor]
    with connection.cursor() as cursor:
        cursor.execute("SELECT * FROM orbit_task WHERE task_id = %s", [task_id])
        columns = [column[0] for column in cursor.description if column[0] not in _GENERATED]
        values = {
            **{name: f"t.{name}" for name in columns},
            # A prefix of its own for each template, so that several backlogs stand beside each other.
            "task_id": f"REPLACE({copy_id}, '00000000000000000000', '{next(_numbers):020x}')",
            "available_at": f"t.available_at - {count} + ({number})",
        }
        cursor.execute(
            f"INSERT INTO orbit_task ({', '.join(columns)}) SELECT {', '.join(values[name] for name in columns)}"
            f" FROM orbit_task t, {numbers} WHERE t.task_id = %s",
            [task_id],
        )
        for table, key in (("orbit_queue", "queue_id"), ("orbit_application", "application_id")):
            cursor.execute(
                f"UPDATE {table} SET unfinished = unfinished + %s"
                f" WHERE {key} = (SELECT {key} FROM orbit_task WHERE task_id = %s)",
                [count, task_id],
            )
