"""Cancel: durable, repeatable, judged state first and revision second."""

import pytest

from tasks_app.domain.core.claims.claims import Offer
from tasks_app.errors import RevisionConflict
from tasks_app.rules.attempt_items import Answer
from tasks_app.runtime.hints import Hint, HintKind
from tasks_app.states import TaskState
from tests.support.database_proxy import DatabaseProxy, Loss, When
from tests.tasks_app import factories as f
from tests.tasks_app.concurrency import together
from tests.tasks_app.factories import Tenant

S = TaskState


@pytest.mark.smoke
def test_the_holder_is_notified(tenant: Tenant, reserved: Offer, running: Offer, told: list[Hint]):
    for offer, kind, reason in (
        (reserved, HintKind.ATTEMPT_REVOKED, "CANCELED"),
        (running, HintKind.CANCEL_REQUESTED, "REQUESTED"),
    ):
        told.clear()
        f.cancel(tenant, offer)
        hints = [(one.kind, one.task_id, one.attempt_id, one.session_id, one.detail) for one in told if one.session_id]
        assert hints == [(kind, offer.task.task_id, offer.task.attempt_id, tenant.session_id, reason)]


def test_a_cancel_and_a_start_at_the_same_moment_leave_one_of_two_truths(tenant: Tenant):
    for _ in range(8):
        task_id = f.submit(tenant)
        offer = f.claim_one(tenant)
        started, canceled = together(
            [lambda o=offer: f.start(tenant, o), lambda t=task_id: f.cancel(tenant, t, revision=1)]
        )
        if isinstance(canceled, RevisionConflict):  # the start was first
            assert started.answer is Answer.STARTED
            assert f.state(task_id) is S.RUNNING
            f.finish(offer)
        else:
            assert started.answer is Answer.CANCELED
            assert f.state(task_id) is S.CANCELED


@pytest.mark.server_only("answers of COMMIT are lost between a client and a server")
@pytest.mark.parametrize("when", When)
@pytest.mark.parametrize("state", [S.READY, S.RUNNING])
def test_a_cancel_whose_answer_was_lost_is_done_once(
    tenant: Tenant, proxy: DatabaseProxy, when: When, state: TaskState
):
    task_id = f.id_of(f.in_state(tenant, state))
    proxy.lose(Loss(when))
    f.cancel(tenant, task_id)
    assert len(f.rows_of("orbit_audit_entry", "action = 'task.cancel'")) == 1
    assert f.events_of(task_id)[-1] == ("CANCELED" if state is S.READY else "CANCEL_REQUESTED")
