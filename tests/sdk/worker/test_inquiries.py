"""Answers to inquiries across connections."""

from orbit_sdk.worker.workflows.reconciling import Answer, Finding
from tests.support.sdk.worker_session import TASK, Session


def test_an_answer_is_resent_until_a_node_acknowledges_it() -> None:
    session = Session()
    session.receive({"type": "inquiries_due"})
    (inquire,) = session.sent()
    task = TASK | {"task_id": "a" * 32}
    inquiry = {"inquiry_id": "0000000000000001" * 2, "kind": "TASK", "fencing_token": "1", "task": task}
    session.receive({"type": "inquired", "re": inquire["seq"], "inquiry": inquiry})
    inquiries = session.protocol.inquiries
    inquiries.answer(inquiries.taken.popleft(), Answer(Finding.DONE, result="7"))
    (first,) = [message for message in session.sent() if message["type"] == "answer"]

    session.connect()
    (again,) = session.sent()
    assert again == first | {"seq": again["seq"]}

    session.receive({"type": "answered", "re": again["seq"], "status": "LOST"})
    session.connect()
    assert session.sent() == [] and inquiries.idle
