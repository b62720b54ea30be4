"""Applies the rows that a relay carries from a project's outbox. `contract/outbox/rows.py` has their format.

The calls of a request are accepted as a batch, and its cancels are one operation. Signals and changes of schedules are
applied one by one.

A row must be sent again unless its answer is *final*: DONE or REFUSED. The calls of one sequence keep their order, and
so do the commands of one *subject*, a task or schedule. So after an answer that is not final, the later ones are not
tried, and are answered WAITING. Otherwise, a row is answered LATER if it needs a backoff, UNANSWERED if Orbit could not
decide on it, and UNFINISHED if it is a cancel that has more to do.

A row's *position* is its place in the outbox, by which Orbit recognizes one that is *overtaken*, arriving after a newer
one.

A task's schedule is stored as a *plan* named `<task>:<schedule>`. If the task was renamed, a plan can also exist under
each of its former names.
"""

import hashlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Annotated, Final

from msgspec import Raw

from tasks_app import limits
from tasks_app.contract.declarations import (
    Id,
    Message,
    Omittable,
    between,
    count,
    printable,
    size,
)
from tasks_app.contract.decoding import text_of
from tasks_app.contract.outbox import rows
from tasks_app.contract.outbox.commands import CANCELS_MAX
from tasks_app.contract.outbox.rows import CANCEL_REFUSED, Answer, Position, Status
from tasks_app.contract.outbox.sequences import sequence_key_in
from tasks_app.contract.outbox.tree_cancels import CancelAnswer, CancelRequest
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import run_idempotent_transaction
from tasks_app.domain import deletion
from tasks_app.domain.audit import Actor
from tasks_app.domain.cancels.standing_cancels import Criteria, StandingCancel, clock_correction
from tasks_app.domain.controls import relayed_cancels
from tasks_app.domain.core.records import references
from tasks_app.domain.core.submission import submission
from tasks_app.domain.core.submission.intake import OnAccept
from tasks_app.domain.core.submission.outbox_requests import plan_task_of, read_stored_task
from tasks_app.domain.core.submission.values import Submission
from tasks_app.domain.plans import editing
from tasks_app.domain.plans.definitions import read_definition
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.domain.workflows import signals
from tasks_app.domain.workflows.trees import cancel_task
from tasks_app.errors import (
    AlreadyExists,
    IdempotencyConflict,
    InvalidArgument,
    OrbitError,
    PermissionDenied,
    Unauthenticated,
)
from tasks_app.models import Task
from tasks_app.rules.submission_request import check_idempotency_key, digest
from tasks_app.states import Action
from tasks_app.wire.headers import read_traceparent
from tasks_app.wire.strict_json import JsonValue, parse_document, read_message

BODY_DEPTH_MAX: Final = limits.JSON_DEPTH_MAX + limits.BATCH_ENVELOPE_LEVELS
_Time = Annotated[int, between(0, rows.TIME_US_MAX)]
_Names = Annotated[list[str], count(0, 1000)]


class OutboxRows(Message):
    outbox: Id
    sent_at: _Time  # by the same clock as the rows' times, which it shows how to correct
    rows: Annotated[list[Raw], count(1, CANCELS_MAX)]  # Each is parsed separately, so one bad row fails alone.
    former_outbox: Omittable[Id] = None  # the ID under which earlier positions of this outbox may be stored


class _Placed(Message, tag_field="kind"):
    position: Annotated[int, between(0, 10**18)]
    written_at: _Time

    def position_in(self, outbox: str) -> Position:
        return Position(outbox, self.position, self.written_at)


class _Call(_Placed, tag="CALL"):
    key: str
    task: Raw
    traceparent: Omittable[str] = None
    from_acceptance: bool = False  # Its delay and deadline count from acceptance, and not from `written_at`.
    is_followed: bool = False  # A newer call of its debounce group is pending too.
    cancel: Omittable[relayed_cancels.Reasoned] = None


class _Cancel(relayed_cancels.RelayedCancel, tag_field="kind", tag="CANCEL"):
    pass


class _Signal(Message, tag_field="kind", tag="SIGNAL"):
    task_id: Id
    name: Annotated[str, printable(limits.SIGNAL_NAME_LENGTH_MAX)]
    payload: Annotated[Raw, size(limits.SIGNAL_PAYLOAD_BYTES_MAX)]


class _Schedule(_Placed, tag="SCHEDULE"):
    reference: Id  # a digest of the schedule's name, without the task's
    name: str  # the plan's name
    deleted: _Names  # the plans under former names, which would keep firing; in a deletion, also `name`
    times: Raw  # the plan's `schedule`, as JSON
    task: Omittable[Raw] = None  # absent in a deletion
    own_options: Omittable[_Names] = None  # the members of `task` that deploys must not change


_Command = _Cancel | _Signal | _Schedule
_KINDS: Final[dict[str, type[_Call | _Command]]] = {
    "CALL": _Call,
    "CANCEL": _Cancel,
    "SIGNAL": _Signal,
    "SCHEDULE": _Schedule,
}


@dataclass(frozen=True)
class Delivery:
    """One request of a relay. `is_over` says when to leave the remaining calls for another request.

    `principal` may be a cached copy, because accepting calls reads the credential again. Commands do not, so `reread`
    gets the current principal for them.
    """

    principal: Principal
    actor: Actor
    document: JsonValue
    is_over: Callable[[], bool] = lambda: False
    reread: Callable[[], Principal] | None = None
    on_accept: OnAccept | None = None

    def answers(self) -> list[Answer]:
        body = read_message(self.document, OutboxRows)
        correction = clock_correction(body.sent_at)
        json_values = self.document.members()["rows"].elements()
        answers: dict[int, Answer] = {}
        calls: dict[int, Submission] = {}
        commands: dict[int, _Command] = {}
        stopped: set[str | None] = set()  # the sequence keys of the calls that must be sent again
        for index, json_value in enumerate(json_values):
            try:
                row = _read_row(json_value)
                if not isinstance(row, _Call):
                    commands[index] = row
                    continue
                submission = self._submission(row, json_value.members()["task"], body, correction)
            except OrbitError as error:
                answers[index] = _answer_to(error)
                if not answers[index].is_final and (task := json_value.members().get("task")):
                    stopped.add(sequence_key_in(task.raw))
            else:
                # A call behind a stopped one of its sequence gets no answer here, and so is answered WAITING.
                if submission.request.sequence_key not in stopped - {None}:
                    calls[index] = submission
        answers |= zip(calls, self._accept(list(calls.values())), strict=True)
        if commands:
            current = self if self.reread is None else replace(self, principal=self.reread())
            answers |= current._apply_commands(commands, body)
        return [answers.get(index, Answer(Status.WAITING)) for index in range(len(json_values))]

    def _submission(self, row: _Call, task: JsonValue, body: OutboxRows, clock_correction: int) -> Submission:
        key = check_idempotency_key([row.key])
        request, position = read_stored_task(task), row.position_in(body.outbox)
        return Submission(
            key,
            request,
            digest(request, self.principal.policy),
            actor=self.actor,
            traceparent=read_traceparent(row.traceparent),
            enqueued_at=max(0, position.written_at + clock_correction),
            from_acceptance=row.from_acceptance,
            position=position,
            former_outbox=body.former_outbox,
            is_followed=row.is_followed,
            # A call that was canceled in the outbox becomes a tombstone. Only the actor and the reason matter here.
            canceled_by=None if row.cancel is None else StandingCancel(0, Criteria(), self.actor, row.cancel.reason),
        )

    def _accept(self, calls: Sequence[Submission]) -> list[Answer]:
        answers = []
        results = submission.accept_all(self.principal, calls, is_over=self.is_over, on_accept=self.on_accept)
        for call, result in zip(calls, results, strict=True):
            if result.receipt is not None:
                answers.append(Answer(Status.DONE, result.receipt.task_id))
            elif result.error is None:  # The batch stopped before this call was tried.
                answers.append(
                    Answer(Status.UNANSWERED, code=submission.STOPPED_CODE, message=submission.STOPPED_MESSAGE)
                )
            elif task_id := _task_of_same_call(result.error):
                answers.append(Answer(Status.DONE, task_id))
            elif isinstance(result.error, Unauthenticated):  # The call is not at fault, so it counts as not tried.
                answers.append(Answer(Status.WAITING))
            elif call.canceled_by is not None and isinstance(result.error, PermissionDenied):
                answers.append(Answer(Status.REFUSED, code=CANCEL_REFUSED, message=result.error.message))
            else:
                answers.append(_answer_to(result.error))
        return answers

    def _apply_commands(self, rows: dict[int, _Command], body: OutboxRows) -> dict[int, Answer]:
        """Applies the commands in rounds, so that the cancels of a round can be applied together.

        A command that follows a cancel of the same task waits for the next round.
        """
        subjects = self._subjects(rows)
        answers: dict[int, Answer] = {}
        blocked: set[str] = set()  # the subjects of the commands that must be sent again
        while rows:
            cancels: dict[int, CancelRequest] = {}
            behind_cancels: dict[int, _Command] = {}
            for index, row in rows.items():
                subject = subjects[index]
                if subject in blocked:
                    continue
                if not isinstance(row, _Cancel) and subject in map(subjects.get, cancels):
                    behind_cancels[index] = row
                    continue
                try:
                    match row:
                        case _Cancel():
                            self.principal.require(Action.TASKS_CANCEL)
                            cancels[index] = row.request()
                        case _Signal():
                            answers[index] = self._signal(subject, row)
                        case _Schedule():
                            answers[index] = self._change_schedule(row, body)
                except OrbitError as error:
                    answers[index] = _answer_to(error)
                if index in answers and not answers[index].is_final:
                    blocked.add(subject)
            by_task = self._cancel([(subjects[index], request) for index, request in cancels.items()])
            answers |= {index: by_task[subjects[index]] for index in cancels}
            blocked |= {task_id for task_id, answer in by_task.items() if not answer.is_final}
            rows = behind_cancels
        return answers

    def _subjects(self, rows: dict[int, _Command]) -> dict[int, str]:
        """Returns each command's subject: a schedule's reference, or a task's ID, even if the row has its reference."""
        named = {index: row.task_id for index, row in rows.items() if not isinstance(row, _Schedule)}
        ids = set(with_ids(Task, set(named.values())).values_list("pk", flat=True))
        resolved = {name: references.resolve(self.principal.namespace_id, name) for name in set(named.values()) - ids}
        subjects = {index: resolved.get(name) or name for index, name in named.items()}
        return subjects | {index: row.reference for index, row in rows.items() if isinstance(row, _Schedule)}

    def _cancel(self, cancels: Sequence[tuple[str, CancelRequest]]) -> dict[str, Answer]:
        requests: dict[str, CancelRequest] = {}
        for task_id, request in cancels:
            requests[task_id] = requests[task_id].combined_with(request) if task_id in requests else request
        handled = relayed_cancels.cancel_for_relay(self.principal, requests, self.actor) if requests else {}
        answers = {task_id: _answer_to_cancel(answer) for task_id, answer in handled.items()}
        # The other tasks are missing or out of scope. Canceling each alone raises the right error.
        for task_id in requests.keys() - handled.keys():
            try:
                cancel_task(self.principal, task_id, relayed_cancels.cancel_of(requests[task_id], self.actor))
                answers[task_id] = Answer(Status.UNFINISHED)  # The task has just arrived, so cancel it again.
            except OrbitError as error:
                answers[task_id] = _answer_to(error)
        return answers

    def _signal(self, task_id: str, row: _Signal) -> Answer:
        """Sends a signal. Its idempotency key depends only on the task and the name, so a repeat changes nothing."""
        self.principal.require(Action.TASKS_SIGNAL)
        name, payload = row.name, str(row.payload, "utf-8")
        key = f"signal:{task_id}:{hashlib.sha256(name.encode()).hexdigest()}"
        try:
            signals.signal(self.principal, task_id, name, payload, key=key, actor=self.actor)
        except IdempotencyConflict:
            raise AlreadyExists(f"the signal {name!r} was already sent to this task with another payload") from None
        return Answer(Status.DONE)

    def _change_schedule(self, row: _Schedule, body: OutboxRows) -> Answer:
        """An overtaken change does nothing, and is answered DONE."""
        principal, task = self.principal, text_of(row.task)
        # `require_latest` runs first in each transaction, and stores the position or raises Overtaken. Positions are
        # kept by plan name, because `a:daily` and `b:daily` have the same `row.reference`.
        names = {row.name, *row.deleted}
        position = row.position_in(body.outbox)
        require_latest = partial(editing.advance_position, principal.namespace_id, names, position, body.former_outbox)
        try:
            principal.require(Action.PLANS_MANAGE)
            with suppress(editing.Overtaken):
                if task is None:
                    # The position is stored even if there is no plan to delete, so that an older change cannot create
                    # it later.
                    run_idempotent_transaction(require_latest)
                else:
                    times, plan_task = text_of(row.times), plan_task_of(parse_document(task, depth_max=BODY_DEPTH_MAX))
                    text = f'{{"schedule":{times},"misfire":"FIRE_ONCE","overlap":"ALLOW","task":{plan_task}}}'
                    editing.set_by_name(
                        principal,
                        row.name,
                        read_definition(parse_document(text, depth_max=BODY_DEPTH_MAX)),
                        actor=self.actor,
                        own_options=row.own_options,
                        first=require_latest,
                    )
                # When a task is renamed, its plans are renamed too, so a deletion also looks under their later names.
                # A row with a task must not do that, or it could delete the plan that it has just set.
                for name in row.deleted:
                    for plan_id in editing.ids_of(principal, name, renamed=task is None):
                        deletion.delete_plan(principal, plan_id, actor=self.actor, first=require_latest)
        except PermissionDenied as error:  # Another relay may have the permission.
            return Answer(Status.LATER, code=error.code, message=error.message)
        return Answer(Status.DONE)


def _read_row(json_value: JsonValue) -> _Call | _Command:
    kind = json_value.members().get("kind") if json_value.kind == "object" else None
    if kind is None or kind.kind != "string":
        raise InvalidArgument.field(json_value.path, "must be an object with a kind")
    if kind.text not in _KINDS:
        raise InvalidArgument.field(kind.path, f"its value {rows.UNKNOWN_FIELD}")
    return read_message(json_value, _KINDS[kind.text])


def _task_of_same_call(error: OrbitError) -> str | None:
    """An entry does not say which options its caller has set, so all of them may differ, as after a deploy."""
    return next((detail["task_id"] for detail in error.details if "different_options" in detail), None)


def _answer_to(error: OrbitError) -> Answer:
    answer = Answer.of_error(error.code, error.message, error.retry_after_ms)
    return answer._replace(queue_is_deleted=any("deleted" in detail for detail in error.details))


def _answer_to_cancel(answer: CancelAnswer) -> Answer:
    if answer.refusal is not None:
        return Answer.of_error(answer.refusal_code or "FAILED_PRECONDITION", answer.refusal)
    return Answer(answer.pending or Status.DONE)
