"""What the server tells a worker of its own accord: cancels, and credentials that are no longer valid."""

from contextlib import closing

from tests.support.databases import connect
from tests.support.deadlines import age_task
from tests.support.waiting import eventually
from tests.workers_app.nodes import Frame, Node, Worker, task_id


def cancel_of(offer: Frame, reason: str) -> Frame:
    return {"type": "cancel", "attempt_id": offer["attempt_id"], "reason": reason}


def test_cancel_request_reaches_the_running_attempt_once(node: Node, worker: Worker) -> None:
    node.cancel(offer := worker.run())
    assert worker.expect("cancel") == cancel_of(offer, "REQUESTED")
    node.cancel(offer)
    assert worker.receive_for(0.5) == []


def test_resumed_session_receives_a_cancel_that_it_missed(node: Node, worker: Worker) -> None:
    offer = worker.run()
    worker.close()
    node.cancel(offer)
    assert node.resume(worker).expect("cancel") == cancel_of(offer, "REQUESTED")


def test_passed_deadline_is_reported_and_may_be_answered_with_canceled(node: Node, worker: Worker) -> None:
    offer = worker.run(expires_in_ms=60_000)
    age_task(node.running.site.database_url, task_id(offer), 59)  # The last second passes on the real clock.
    worker = node.resume(worker)
    assert worker.expect("cancel") == cancel_of(offer, "DEADLINE")
    # Told late rather than early: the row agrees that the deadline has passed.
    answer = worker.finish(offer, "CANCELED")
    assert (answer["status"], answer["state"]) == ("COMMITTED", "EXPIRED")


def test_resumed_session_is_told_of_a_passed_attempt_timeout(node: Node, worker: Worker) -> None:
    offer = worker.run(attempt_timeout_ms=60_000)
    age_task(node.running.site.database_url, task_id(offer), 60)
    worker = node.resume(worker)
    assert worker.expect("cancel") == cancel_of(offer, "ATTEMPT_TIMEOUT")
    assert worker.status("finish", offer) == "COMMITTED"


def test_revoked_credential_is_closed_with_4401_and_only_its_reservations_return(node: Node) -> None:
    credential = node.credential()
    worker = node.worker(token=credential.token)
    running, reserved = worker.run(), worker.claim()
    node.revoke(credential)
    worker.assert_closed(4401, "UNAUTHENTICATED")
    assert eventually(lambda: node.task(reserved)["state"] == "READY")
    assert node.task(running)["state"] == "RUNNING"


def test_expired_credential_is_closed_with_4401(node: Node) -> None:
    credential = node.credential("--expires-in", "3600")
    worker = node.worker(token=credential.token)
    with closing(connect(node.running.site.database_url)) as connection:
        connection.cursor().execute(
            "UPDATE orbit_credential SET expires_at = created_at + 1"
            f" WHERE credential_id = '{credential.members['credential_id']}'"
        )
    assert worker.closed() == 4401
