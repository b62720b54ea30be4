"""Submits a download to the upstream at most once.

The process can die at any moment, so each step is committed before the next begins:

    transaction 1     The intent is RESERVED. A unique constraint on the gid lets only one concurrent create succeed.
    upstream.prepare  This call only reads.
    transaction 2     The intent is SUBMITTING.
    upstream.submit   This call must not be repeated.
    transaction 3     The intent becomes SUBMITTED or UNKNOWN, or is released.

If the process does not get as far as transaction 3, the recovery releases the intent or makes it UNKNOWN.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass, field

from django.db import IntegrityError

from lifecycle_app import evidence, telemetry
from lifecycle_app.domain import metering, transitions
from lifecycle_app.domain.ownership import Owner, in_flight
from lifecycle_app.domain.transitions import DATABASE_ERRORS, OBJECT_TYPE, AuditContext
from lifecycle_app.limits import SUBMIT_DELAY_SECONDS_MAX
from lifecycle_app.models import LifecycleTask, OperationIntent
from lifecycle_app.states import CALL_MAY_BE_OPEN, DisplayStatus, IntentState
from lifecycle_app.telemetry import logger
from lifecycle_app.upstream import Prepared, SubmitOutcome, SubmitResult, Upstream, refusal, upstream_limiter
from tasks_app import ids
from tasks_app.databases import crash_points
from tasks_app.databases.transactions import (
    CommitOutcomeUnknown,
    Tx,
    run_idempotent_transaction,
    run_transaction,
    violated,
)
from tasks_app.domain import audit
from tasks_app.errors import AlreadyExists, FailedPrecondition, Unavailable
from tasks_app.instants import process_now_us, to_datetime

# The states that the upstream's response can find. During a slow call, recovery can make the SUBMITTING intent UNKNOWN,
# and an operator can then mark it as submitted, or release it so that no state matches.
_MAY_BE_SUBMITTED = (*CALL_MAY_BE_OPEN, IntentState.SUBMITTED, IntentState.DELETE_PENDING)
_RESOLVED_OTHERWISE = "the operation was resolved by another request or process during the submission"


@dataclass(frozen=True)
class Generation:
    """One request to create a download. It becomes a generation once its intent is reserved."""

    namespace_id: str
    gid: int
    name: str
    requester: str
    owner: Owner
    actor: audit.Actor
    operation_id: str = field(default_factory=lambda: ids.new_id(process_now_us()))

    def create(self, upstream: Upstream | None) -> IntentState:
        """Submits the download, and returns SUBMITTED or UNKNOWN.

        After UpstreamFailed or Unavailable, nothing was submitted. FailedPrecondition means that an operator resolved
        the intent differently during the call.
        """
        if upstream is None:
            raise Unavailable("no upstream is configured")
        with in_flight(self.operation_id):  # keeps this process's recovery away
            self._reserve()
            crash_points.point("lifecycle.create.reserved")
            try:
                with upstream_limiter().slot():
                    outcome = self._call(upstream)
            except DATABASE_ERRORS as error:
                # SUBMITTING may or may not be committed, and the call was not made. Recovery resolves the intent.
                raise Unavailable() from error
            except Exception:
                # Nothing was submitted, because `_call` turns an error of the submission itself into an outcome.
                self._release_reservation()
                raise
            crash_points.point("lifecycle.create.answered")
            state = self._record_outcome(outcome)
        telemetry.OPERATIONS.labels(result=state).inc()
        return state

    def as_unknown(self) -> OperationIntent:
        """Returns an unsaved intent to show if the database became unreachable after the call."""
        now = to_datetime(process_now_us())
        status = DisplayStatus.SUBMIT_UNKNOWN
        row = LifecycleTask(name=self.name, requester=self.requester, status=status, updated_at=now)
        intent = OperationIntent(gid=self.gid, operation_id=self.operation_id, state=IntentState.UNKNOWN, task=row)
        intent.created_at = intent.updated_at = now
        return intent

    def _reserve(self) -> None:
        while True:
            try:
                self._commit_state(IntentState.RESERVED, self._insert)
                return
            except metering.WeekRowMissing:
                metering.ensure_week(self.namespace_id, self.requester)
                crash_points.point("lifecycle.create.week_made")
            except CommitOutcomeUnknown as error:
                raise Unavailable() from error  # If it did commit, recovery releases it once the database is back.
            except IntegrityError as error:
                # A concurrent create of this gid committed first. The retry finds it and reports its state, unless it
                # has released the gid by then.
                if not violated(error, "intent_gid_unique", "lifecycle_task_gid_unique"):
                    raise

    def _insert(self, tx: Tx) -> bool:
        """Inserts the row and the RESERVED intent. Returns True, which tells `_commit_state` that it succeeded."""
        deleted_intent = self._lock_unused_gid()
        now = to_datetime(tx.now_us)
        task = LifecycleTask.objects.create(
            task_id=ids.new_id(tx.now_us),
            namespace_id=self.namespace_id,
            gid=self.gid,
            name=self.name,
            requester=self.requester,
            status=DisplayStatus.SUBMITTING,
            created_at=now,
            updated_at=now,
        )
        context = AuditContext(self.actor, "operation.create", data={"requester": self.requester})
        transitions.reserve(tx, task, deleted_intent, context, operation_id=self.operation_id, owner=self.owner)
        metering.check_weekly_limit(tx, self.namespace_id, self.requester)
        crash_points.point("lifecycle.create.before_reserved")
        return True

    def _lock_unused_gid(self) -> OperationIntent | None:
        """Raises AlreadyExists if the gid is in use. Otherwise returns its locked tombstone, if it has one."""
        existing = transitions.lock_intent(self.namespace_id, self.gid)
        has_row = existing is None and LifecycleTask.objects.of(self.namespace_id, self.gid).exists()
        if has_row:
            # A locking read of a missing intent locks nothing. So the row may belong to a concurrent create, which has
            # committed it together with an intent since the first read.
            existing = transitions.lock_intent(self.namespace_id, self.gid)
        if existing is not None and existing.state != IntentState.DELETED:
            raise _already_exists(state=existing.state, operation_id=existing.operation_id)
        if existing is None and has_row:
            raise _already_exists(state=IntentState.SUBMITTED.value)
        return existing

    def _call(self, upstream: Upstream) -> SubmitOutcome | None:
        """Prepares and submits the download.

        If this process stalls around the commit of SUBMITTING, it submits nothing and returns None. Another server may
        have made the intent UNKNOWN meanwhile, and an operator may have released it.
        """
        prepared = upstream.prepare(self.gid)
        crash_points.point("lifecycle.create.prepared")
        began_at = time.monotonic()
        if not self._begin_submit(prepared):
            raise Unavailable("the reservation was released; nothing was submitted")
        crash_points.point("lifecycle.create.submitting")
        if time.monotonic() - began_at > SUBMIT_DELAY_SECONDS_MAX:
            return None
        try:
            return upstream.submit(prepared, gid=self.gid, operation_id=self.operation_id)
        except Exception as error:
            # The adapter failed after the call began, so the outcome is unknown, as after a timeout.
            logger.exception("the upstream adapter failed during submit")
            return SubmitOutcome(SubmitResult.UNKNOWN, {"request": "submit", "fault": type(error).__name__})

    def _begin_submit(self, prepared: Prepared) -> bool:
        """Commits SUBMITTING. Returns False if the reservation was released meanwhile."""

        def run(tx: Tx) -> bool:
            intent = self._locked(IntentState.RESERVED)
            if intent is None:
                return False
            context = AuditContext(self.actor, "operation.submit")
            transitions.move(tx, intent, IntentState.SUBMITTING, context, quantity=prepared.quantity)
            crash_points.point("lifecycle.create.before_submitting")
            return True

        return self._commit_state(IntentState.SUBMITTING, run)

    def _release_reservation(self) -> None:
        try:
            self._release(IntentState.RESERVED)
        except DATABASE_ERRORS:
            # Recovery releases it once the database is back. The caller gets the error that ended the submission.
            logger.warning("a reservation could not be released", extra={"operation_id": self.operation_id})
        crash_points.point("lifecycle.create.released")

    def _record_outcome(self, outcome: SubmitOutcome | None) -> IntentState:
        if outcome is None:
            self._release(*CALL_MAY_BE_OPEN)
            raise Unavailable("the node stalled before it could submit; nothing was submitted")
        try:
            if outcome.result is SubmitResult.ACCEPTED:
                self._record_accepted(outcome)
                return IntentState.SUBMITTED
            if outcome.result is SubmitResult.REFUSED:
                self._record_refused(outcome)
                raise refusal(outcome)
        except DATABASE_ERRORS:
            logger.exception("an outcome could not be recorded", extra={"operation_id": self.operation_id})
        return self._record_unknown(outcome)

    def _record_accepted(self, outcome: SubmitOutcome) -> None:

        def run(tx: Tx) -> bool:
            intent = self._locked(*_MAY_BE_SUBMITTED)
            if intent is None:
                # An operator marked it as not submitted, although it was. The intent is not restored.
                self._audit_late_answer(tx, outcome)
                return False
            if intent.state in CALL_MAY_BE_OPEN:  # otherwise an operator already made the same decision
                context = AuditContext(self.actor, "operation.submitted", data={"answer": outcome.evidence})
                transitions.mark_submitted(tx, intent, context)
                crash_points.point("lifecycle.create.before_submitted")
            return True

        # A lost commit needs no retry, because `_record_unknown` then finds out the state.
        is_recorded = run_transaction(run)
        crash_points.point("lifecycle.create.submitted")
        if not is_recorded:
            raise FailedPrecondition(_RESOLVED_OTHERWISE)

    def _record_refused(self, outcome: SubmitOutcome) -> None:

        def run(tx: Tx) -> bool:
            intent = self._locked(*_MAY_BE_SUBMITTED)
            if intent is not None and intent.state not in CALL_MAY_BE_OPEN:
                self._audit_late_answer(tx, outcome)  # an operator marked it as submitted, although it was not
                return False
            if intent is not None:
                transitions.release(
                    tx, intent, AuditContext(self.actor, "operation.refused", data={"answer": outcome.evidence})
                )
            crash_points.point("lifecycle.create.before_refused")
            return True

        is_recorded = run_idempotent_transaction(run)
        crash_points.point("lifecycle.create.refused")
        if not is_recorded:
            raise FailedPrecondition(_RESOLVED_OTHERWISE)

    def _record_unknown(self, outcome: SubmitOutcome) -> IntentState:
        def run(tx: Tx) -> IntentState | None:
            intent = self._locked(*_MAY_BE_SUBMITTED)
            if intent is None:
                return None
            if intent.state not in CALL_MAY_BE_OPEN:
                # `_record_accepted` committed but lost the database's response, or an operator decided first.
                return IntentState.SUBMITTED
            facts = {"result": outcome.result.value, **outcome.evidence}
            transitions.mark_unknown(
                tx, intent, evidence.Kind.SUBMIT, facts, AuditContext(self.actor, "operation.unknown")
            )
            crash_points.point("lifecycle.create.before_unknown")
            return IntentState.UNKNOWN

        try:
            state = run_transaction(run)
        except DATABASE_ERRORS:
            # The intent stays SUBMITTING, and recovery makes it UNKNOWN once the database is back.
            logger.warning("UNKNOWN could not be recorded yet", extra={"operation_id": self.operation_id})
            return IntentState.UNKNOWN
        crash_points.point("lifecycle.create.unknown")
        if state is None:
            raise FailedPrecondition(_RESOLVED_OTHERWISE)
        return state

    def _audit_late_answer(self, tx: Tx, outcome: SubmitOutcome) -> None:
        data = {"operation_id": self.operation_id, "result": outcome.result.value, "answer": outcome.evidence}
        action = "operation.late_answer"
        audit.write(tx, self.actor, action, OBJECT_TYPE, str(self.gid), namespace_id=self.namespace_id, data=data)

    def _commit_state(self, state: IntentState, run: Callable[[Tx], bool]) -> bool:
        """Commits `run`, which moves the intent to `state`. After a lost COMMIT, it retries unless that happened."""

        def retry_unless_committed() -> bool:
            return self._has_state(state) or run_transaction(run)

        return run_transaction(run, on_unknown=retry_unless_committed)

    def _release(self, *states: IntentState) -> None:
        def run(tx: Tx) -> None:
            if intent := self._locked(*states):
                transitions.release(tx, intent, AuditContext(self.actor, "operation.release"))
            crash_points.point("lifecycle.create.before_released")

        run_idempotent_transaction(run)

    def _locked(self, *states: IntentState) -> OperationIntent | None:
        return transitions.lock_generation(self.namespace_id, self.gid, self.operation_id, states)

    def _has_state(self, state: IntentState) -> bool:
        return run_transaction(lambda tx: self._locked(state) is not None)


def _already_exists(**facts: str) -> AlreadyExists:
    detail = {"field": "gid", "reason": "already has an active generation", **facts}
    advice = "; reconcile it" if facts["state"] == IntentState.UNKNOWN else ""
    return AlreadyExists(f"the gid already has an operation, whose state is {facts['state']}{advice}", details=[detail])
