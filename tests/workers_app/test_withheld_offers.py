"""In a backlog, claims start tasks that are not safe to repeat, and the server withholds them until a slot is free."""

import signal

import pytest

from tests.support.database_proxy import Loss, When
from tests.support.fixtures import RunningOrbit
from tests.support.proxies import proxy_to
from tests.support.server import ServerProcess
from tests.support.waiting import eventually
from tests.support.worker_sockets import held
from tests.workers_app.nodes import SAFE, WITHOUT_MAINTENANCE, Node, serving, task_id

NO_STALLS = {"ORBIT_RESERVATION_MS": "3000000", "ORBIT_LEASE_MS": "3600000"}
OPTED_IN = {"start_on_offer": True, "start_unsafe": True}


@pytest.fixture(scope="module")
def orbit_server(orbit_site):
    with serving(orbit_site, **NO_STALLS) as running:
        yield running


def busy_worker(node, *, slots=1, reserve=4, **hello):
    """A worker with a reserve that has just finished a task."""
    worker = node.worker(capacity=slots, **(OPTED_IN | hello))
    assert worker.finish(worker.run())["status"] == "COMMITTED"
    worker.request("resize", capacity=slots + reserve, reserve=reserve)
    worker.finish(worker.run())
    return worker


def standing(node, task):
    found = node.api.task(task)
    return found["state"], found["attempts"]


def withhold(node, worker, **fields):
    """Occupies the worker's only slot. Returns that offer, and the ID of the task that is withheld behind it."""
    running = worker.claim()
    assert "started" in running
    withheld = node.submit(**fields)
    eventually(lambda: standing(node, withheld) == ("RUNNING", 1))
    assert_no_offer(worker)
    return running, withheld


def assert_no_offer(worker):
    worker.request("heartbeat")
    assert [message for message in worker.inbox if message["type"] == "offer"] == []


def undone(node, task):
    events = node.api.get(f"/v1/tasks/{task}/events").expect(200).data["items"]
    return [event["type"] for event in events if (event.get("data") or {}).get("reason") == "NOT_DELIVERED"]


@pytest.mark.smoke
def test_a_withheld_task_is_sent_before_the_finish_commits(node):
    worker = busy_worker(node)
    running, withheld = withhold(node, worker)
    with node.locking("task", [task_id(running)]):
        worker.send("finish", seq=999, items=[held(running) | {"outcome": "SUCCEEDED"}])
        offer = worker.expect("offer")
    assert (task_id(offer), "started" in offer) == (withheld, True)
    assert worker.status("finish", offer) == "COMMITTED"


def test_each_slot_has_at_most_one_withheld_task_and_the_order_is_kept(node):
    worker = busy_worker(node, slots=2, reserve=12)
    waiting = [node.submit() for _ in range(9)]
    offers = worker.offers(2)
    for number in range(len(waiting)):
        states = [standing(node, task)[0] for task in waiting]
        assert states.count("RUNNING") <= 4 and "RESERVED" not in states
        assert_no_offer(worker)
        worker.finish(offers[number])
        if len(offers) < len(waiting):
            offers.append(worker.expect("offer"))
    assert list(map(task_id, offers)) == waiting


def test_no_offer_overtakes_a_withheld_one(node):
    """A resuming worker concludes from the order of the IDs which offers it has never received."""
    worker = busy_worker(node, slots=2)
    first, second = worker.claim(retry=SAFE), worker.claim(retry=SAFE)
    withheld, behind = node.submit(), node.submit(retry=SAFE)
    eventually(lambda: standing(node, behind) == ("RUNNING", 1))
    assert_no_offer(worker)
    worker.finish(first)
    offers = worker.offers(2)
    assert list(map(task_id, offers)) == [withheld, behind]
    assert second["attempt_id"] < offers[0]["attempt_id"] < offers[1]["attempt_id"]


@pytest.mark.parametrize(
    "fields",
    [
        {"attempt_timeout_ms": 60_000},
        {"expires_in_ms": 600_000},
        {"resource_key": "printer"},
        {"unique_key": "once"},
        {"sequence_key": "account"},
    ],
    ids=lambda fields: next(iter(fields)),
)
def test_a_task_whose_start_must_be_exact_is_only_reserved(node, fields):
    assert "started" not in busy_worker(node, resource_keys=True).claim(**fields)


@pytest.mark.parametrize("declaration", [{"atomic": True}, {"reconcile_after_ms": 0}], ids=["atomic", "reconcile"])
def test_a_task_that_an_inquiry_would_settle_is_only_reserved(node, declaration):
    worker = node.socket()
    handlers = [{"handler": "echo", "handler_version": "v1", **declaration}]
    hello = {"protocol": 1, "worker_name": "w", "capacity": 1, "queues": [node.queue_id], "handlers": handlers}
    worker.send("hello", inquiries=True, **hello, **OPTED_IN)
    worker.request("resize", capacity=5, reserve=4)
    worker.finish(worker.run())
    assert "started" not in worker.claim()


@pytest.mark.parametrize("limit", [{"max_running": 4}, {"start_rate": {"starts": 9, "per_ms": 1000}}], ids=str)
def test_a_task_near_a_limit_is_only_reserved(node, limit):
    node.queue_id = node.queue(**limit)
    assert "started" not in busy_worker(node).claim()


def test_a_strict_namespace_has_no_unsafe_starts(strict):
    assert "started" not in busy_worker(strict).claim()


@pytest.mark.parametrize("options", [{"start_unsafe": False}, {"reserve": 0}], ids=["not asked for", "no reserve"])
def test_other_workers_get_no_unsafe_starts(node, options):
    assert "started" not in busy_worker(node, **options).claim()


def test_a_worker_that_has_not_asked_cannot_undo_an_unsafe_start(node):
    worker = node.worker(start_on_offer=True)
    assert worker.status("release", worker.run(), unstarted=True) == "LOST"


def test_a_canceled_task_is_never_sent(node):
    worker = busy_worker(node)
    running, withheld = withhold(node, worker)
    node.cancel({"task": {"task_id": withheld}})
    eventually(lambda: standing(node, withheld) == ("CANCELED", 0))
    worker.finish(running)
    assert_no_offer(worker)


def pause(node, worker, running):
    node.api.post(f"/v1/queues/{node.queue_id}:pause", {}).expect(200)


def hold_queue(node, worker, running):
    worker.finish(running, "WAITING", snooze={"after_ms": 600_000, "hold": "queue"})


@pytest.mark.parametrize(
    "interrupt",
    [
        pytest.param(pause, id="pause"),
        pytest.param(hold_queue, id="snooze with a hold"),
        pytest.param(lambda node, worker, running: worker.request("drain"), id="drain"),
        pytest.param(lambda node, worker, running: worker.request("resize", capacity=1), id="no reserve"),
        pytest.param(lambda node, worker, running: worker.close(), id="dead worker"),
    ],
)
def test_a_withheld_task_goes_back_without_an_attempt(node, interrupt):
    worker = busy_worker(node)
    running, withheld = withhold(node, worker)
    interrupt(node, worker, running)
    eventually(lambda: standing(node, withheld) == ("READY", 0))
    assert undone(node, withheld) == ["RETRY_SCHEDULED"]


def test_a_withheld_task_goes_back_if_no_slot_frees(start_node):
    node = start_node(ORBIT_RESERVATION_MS="40000", ORBIT_LEASE_MS="600000")
    worker = busy_worker(node)
    _, withheld = withhold(node, worker)
    offer = worker.expect("offer")
    assert (task_id(offer), "started" in offer, offer["task"]["attempt"]) == (withheld, False, 1)


def test_a_withheld_task_goes_back_when_its_server_stops(node, start_node):
    stopping = start_node(**NO_STALLS)
    _, withheld = withhold(stopping, busy_worker(stopping))
    stopping.server.signal(signal.SIGTERM)
    eventually(lambda: standing(node, withheld) == ("READY", 0))


def test_a_resuming_worker_returns_what_its_dead_server_had_withheld(node, start_node):
    dying = start_node(**NO_STALLS)
    worker = busy_worker(dying)
    running, withheld = withhold(dying, worker)
    dying.server.kill()
    resumed = node.resume(worker, dying.queue_id, capacity=1, **OPTED_IN)
    (unseen,) = [item for item in resumed.welcome["held"] if item["attempt_id"] > running["attempt_id"]]
    assert resumed.status("release", unseen, unstarted=True) == "RELEASED"
    assert standing(node, withheld) == ("READY", 0)


@pytest.fixture
def behind_proxy(orbit_site):
    url = orbit_site.database_url
    with (
        proxy_to(url) as proxy,
        ServerProcess(proxy.instead_of(url), arguments=WITHOUT_MAINTENANCE, **NO_STALLS) as server,
        Node(RunningOrbit(orbit_site, server)) as node,
    ):
        yield node, proxy


def outage(node, proxy, operation):
    """Ends an outage once the server has logged that the operation has failed."""
    eventually(lambda: any(event.get("what") == operation for event in node.server.log_events()))
    proxy.refuse(False)


@pytest.mark.server_only("the proxy needs a database server")
def test_a_withheld_task_goes_back_after_an_outage_of_the_database(node, behind_proxy):
    cut_off, proxy = behind_proxy
    worker = busy_worker(cut_off)
    _, withheld = withhold(cut_off, worker)
    proxy.refuse()
    proxy.cut()
    worker.send("resize", seq=999, capacity=1)
    outage(cut_off, proxy, "release")
    eventually(lambda: standing(node, withheld) == ("READY", 0))


@pytest.mark.server_only("the proxy needs a database server")
def test_a_start_that_committed_unnoticed_is_undone(node, behind_proxy):
    cut_off, proxy = behind_proxy
    worker = busy_worker(cut_off)

    def begin_outage():
        proxy.refuse()
        proxy.cut()

    proxy.lose(Loss(When.AFTER, then=begin_outage), saying=b"STARTED")
    task = node.submit(cut_off.queue_id)
    eventually(lambda: standing(node, task) == ("RUNNING", 1))
    outage(cut_off, proxy, "claim")
    offer = worker.expect("offer")
    assert (task_id(offer), offer["task"]["attempt"]) == (task, 1)
    assert undone(node, task) == ["RETRY_SCHEDULED"]


@pytest.mark.server_only("the proxy needs a database server")
def test_the_withheld_task_of_a_worker_that_dies_in_an_outage_goes_back(node, behind_proxy):
    cut_off, proxy = behind_proxy
    worker = busy_worker(cut_off)
    _, withheld = withhold(cut_off, worker)
    proxy.refuse()
    proxy.cut()
    worker.close()
    outage(cut_off, proxy, "closing a session")
    eventually(lambda: standing(node, withheld) == ("READY", 0), 20)


@pytest.mark.server_only("SQLite has no row locks")
def test_no_offer_overtakes_a_start_that_is_being_undone(node):
    worker = busy_worker(node, slots=2)
    first, _ = worker.claim(retry=SAFE), worker.claim(retry=SAFE)
    withheld, behind = node.submit(), node.submit(retry=SAFE)
    eventually(lambda: standing(node, behind) == ("RUNNING", 1))
    with node.locking("task", [withheld]):
        node.api.post(f"/v1/queues/{node.queue_id}:pause", {}).expect(200)
        worker.finish(first)
        assert_no_offer(worker)
    assert task_id(worker.expect("offer")) == behind


def test_a_pause_of_another_queue_withdraws_nothing(node):
    worker = busy_worker(node)
    running, withheld = withhold(node, worker)
    node.api.post(f"/v1/queues/{node.queue()}:pause", {}).expect(200)
    worker.finish(running)
    assert task_id(worker.expect("offer")) == withheld
    assert undone(node, withheld) == []
