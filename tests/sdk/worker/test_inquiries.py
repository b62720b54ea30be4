"""Answers to inquiries across connections, and nodes that have no inquiries."""

from orbit_sdk import Done, Worker
from orbit_sdk.worker.workflows.reconciling import Answer, Finding
from tests.sdk.fake_node import FakeNode
from tests.support.sdk.worker_session import Session


def test_an_answer_is_resent_until_a_node_acknowledges_it() -> None:
    session = Session()
    session.connect(inquiries=True)
    session.receive({"type": "inquiries_due"})
    (inquire,) = session.sent()
    task = {"task_id": "a" * 32, "handler": "h"}
    inquiry = {"inquiry_id": "0000000000000001" * 2, "kind": "TASK", "fencing_token": "1", "task": task}
    session.receive({"type": "inquired", "re": inquire["seq"], "inquiry": inquiry})
    inquiries = session.protocol.inquiries
    inquiries.answer(inquiries.taken.popleft(), Answer(Finding.DONE, result="7"))
    (first,) = [message for message in session.sent() if message["type"] == "answer"]

    session.connect()
    assert session.sent() == [], "an older node would close the connection"
    session.connect(inquiries=True)
    (again,) = session.sent()
    assert again == first | {"seq": again["seq"]}

    session.receive({"type": "answered", "re": again["seq"], "status": "LOST"})
    session.connect(inquiries=True)
    assert session.sent() == [] and inquiries.idle


def find_charge() -> Done:
    return Done()


def test_a_step_runs_without_its_reconcile_function_on_an_older_node(node: FakeNode, worker: Worker, caplog) -> None:
    worker.handler("h", steps=True)(
        lambda ctx, payload: ctx.using(once=True, reconcile=find_charge).step("pay", lambda: 7)
    )
    node.close_at_hello.append(4400)
    attempt = node.submit()

    with worker:
        assert node.report_of(attempt).result == "7"

    assert [item.reconcile_after_ms for item in node.recorded] == [None, None]
    assert "too old to ask whether interrupted work took effect, for the step 'pay'" in caplog.text
