"""Applies the entries and commands that a relay delivers, and lists the shared tasks that a cancel by tag must reach.

A row's `Position` is its order in its outbox. A schedule change that arrives after a later one is ignored.
"""

from collections.abc import Callable
from dataclasses import fields
from datetime import UTC, datetime, timedelta
from typing import Any

from orbit_sdk.contract.outbox.rows import UNKNOWN_FIELD, Answer, Position, Status
from orbit_sdk.contract.outbox.tree_cancels import CancelRequest
from orbit_sdk.encoding.jsoncodec import InvalidJson, Numbers, decode
from orbit_sdk.encoding.wire import Request
from orbit_sdk.models.tasks import SubmitTask
from orbit_sdk.states import ENDS
from orbit_sdk.tasks.controls import already_signaled, signal_key
from orbit_sdk.testing.simulation.cancellations import calls_of, cancel_for_relay
from orbit_sdk.testing.simulation.plans import StoredPlans
from orbit_sdk.testing.simulation.store import Store
from orbit_sdk.testing.simulation.submissions import Refused

Json = dict[str, Any]
_MEMBERS = {
    *("kind", "key", "position", "written_at", "task", "traceparent", "from_acceptance", "cancel", "task_id"),
    *("name", "payload", "reference", "deleted", "times", "own_options", "is_followed", *CancelRequest._fields),
}
_TASK_MEMBERS = {"queue_id", *(field.name for field in fields(SubmitTask))}


class OutboxRows:
    """Serves the outbox's routes.

    `submit` accepts a task as `Store.accept` does, and `resolve` returns the ID for a task's reference.
    """

    def __init__(
        self, store: Store, plans: StoredPlans, submit: Callable[..., Json], resolve: Callable[[str], str]
    ) -> None:
        self._store = store
        self._plans = plans
        self._submit = submit
        self._resolve = resolve

    def serve(self, route: str, _row_id: str, request: Request) -> Json:
        if route == "GET /v1/outbox:shared-tasks":
            return {"task_ids": self._tasks_wanted_with_tag(dict(request.query)["tag"])}
        return self._deliver(request.body or b"")

    def _tasks_wanted_with_tag(self, tag: str) -> list[str]:
        """List the unfinished shared tasks that have a call with this tag which has not been canceled."""
        store = self._store
        shared_ids = {*store.joined_calls, *(task.superseded_by for task in store.tasks.values())}
        return [
            task.task_id
            for task in store.tasks.values()
            if task.task_id in shared_ids
            and task.state not in ENDS
            and any(tag in tags and call not in store.withdrawn_calls for call, tags in calls_of(store, task).items())
        ]

    def _deliver(self, body: bytes) -> Json:
        try:
            document = decode(body)
        except InvalidJson as error:  # An entry is damaged.
            raise Refused("INVALID_ARGUMENT", f"the body {error}") from None
        # In a task or a payload, numbers keep their text.
        literal_rows = decode(body, numbers=Numbers.LITERAL)["rows"]
        answers: list[Answer] = []
        stopped: set[str | None] = set()  # sequences and tasks whose later rows wait, because one must be sent again
        for row, literal in zip(document["rows"], literal_rows, strict=True):
            row |= {name: literal[name] for name in ("task", "payload") if name in literal}
            subject = row["task"].get("sequence_key") if row["kind"] == "CALL" else row.get("task_id")
            if answers and answers[-1].status == Status.UNANSWERED:  # A server stops at such a row too.
                answer = Answer(Status.UNANSWERED, code="BATCH_STOPPED", message="not tried in this request")
            else:
                answer = (
                    Answer(Status.WAITING) if subject in stopped - {None} else self._answer(document["outbox"], row)
                )
            if not answer.is_final:
                stopped.add(subject)
            answers.append(answer)
        return {"answers": [answer._asdict() for answer in answers]}

    def _answer(self, outbox: str, row: Json) -> Answer:
        unknown = (row.keys() - _MEMBERS) | (row.get("task", {}).keys() - _TASK_MEMBERS)
        if unknown:
            return Answer.of_error("INVALID_ARGUMENT", f"{min(unknown)}: {UNKNOWN_FIELD}")
        try:
            if row["kind"] == "CANCEL":
                return self._cancel(row)
            if row["kind"] == "SIGNAL":
                return self._signal(row)
            position = Position(outbox, row["position"], row["written_at"])
            return self._call(row, position) if row["kind"] == "CALL" else self._change_schedule(row, position)
        except Refused as refusal:
            error = refusal.error
            for detail in error.get("details", ()):
                if "different_options" in detail:  # It is the same call, whose options a deploy may have changed.
                    return Answer(Status.DONE, detail["task_id"])
            answer = Answer.of_error(error["code"], error["message"], error.get("retry_after_ms"))
            return answer._replace(queue_is_deleted=any("deleted" in detail for detail in error.get("details", ())))

    def _call(self, row: Json, position: Position) -> Answer:
        receipt = self._submit(
            row["key"],
            row["task"],
            datetime.fromtimestamp(0, UTC) + timedelta(microseconds=position.written_at),
            from_acceptance=row.get("from_acceptance", False),
            position=position,
            is_followed=row.get("is_followed", False),
            is_tombstone="cancel" in row,
        )
        return Answer(Status.DONE, receipt["task_id"])

    def _cancel(self, row: Json) -> Answer:
        task = self._store.task(self._resolve(row["task_id"]))
        request = {name: row[name] for name in CancelRequest._fields if name in row}
        refusal = cancel_for_relay(self._store, task, request)
        return Answer(Status.DONE) if refusal is None else Answer.of_error("FAILED_PRECONDITION", refusal)

    def _signal(self, row: Json) -> Answer:
        task_id, name = self._resolve(row["task_id"]), row["name"]
        try:
            self._store.signal(signal_key(task_id, name), task_id, name=name, payload=row["payload"])
        except Refused as refusal:
            if refusal.error["code"] != "IDEMPOTENCY_CONFLICT":
                raise
            return Answer.of_error("ALREADY_EXISTS", already_signaled(name).message)
        return Answer(Status.DONE)

    def _change_schedule(self, row: Json, position: Position) -> Answer:
        names = {row["name"], *row["deleted"]}  # `deleted` lists the schedules that this change removes.
        if not any(position.precedes(self._store.positions.get(name)) for name in names):
            self._store.positions |= dict.fromkeys(names, position)
            if "task" in row:
                # The token marks a task that may have run before a restore, but this schedule's runs are in the future.
                task = {name: value for name, value in row["task"].items() if name != "restore_token"}
                self._plans.set(row["name"], row["times"], task)
            for name in row["deleted"]:
                self._plans.delete(name)
        return Answer(Status.DONE)
