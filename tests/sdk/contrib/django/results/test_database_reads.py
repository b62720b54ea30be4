"""Results and handles give the same answers from a derived database, without a node, as through the HTTP API."""

import secrets
import socket
import threading
from contextlib import closing, contextmanager
from dataclasses import fields
from decimal import Decimal
from pathlib import Path
from unittest.mock import patch

import pytest
from asgiref.sync import async_to_sync
from django.db import connections, transaction
from django.db.backends.signals import connection_created
from django.db.models.functions import Now
from django.test.utils import CaptureQueriesContext

from orbit_sdk import BatchItem, ChildCounts, ConnectionLost, NotFound, RetryPolicy, SubmitTask, WaitTimeout
from orbit_sdk.contract.tag_index import FEW_TAGGED_MAX
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.contrib.django.compat import TaskResultDoesNotExist
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox.entries import reference_of
from orbit_sdk.contrib.django.relay import Relay
from orbit_sdk.contrib.django.results.stored_tasks import OrbitTables
from orbit_sdk.contrib.django.server.derived import derived_database
from orbit_sdk.contrib.django.server.models import NodeAddress, NodeDatabase
from orbit_sdk.contrib.django.site.task_states import TaskStatus, task_statuses
from orbit_sdk.models.debounce import Debounce
from orbit_sdk.models.tasks import Task
from tests.support import engine
from tests.support.deadlines import expire_leases
from tests.support.sdk.backend import fresh_tasks, settings_of
from tests.support.sdk.derived_site import PROJECT, derived_site, project_database
from tests.support.waiting import eventually
from tests.support.worker_sockets import WorkerSocket, held

pytestmark = [pytest.mark.database, pytest.mark.each_engine, pytest.mark.main_job]
TEXT = "100% 完成 🚀"
ERROR = {"code": "BROKEN", "message": TEXT, "details": {"exception_class": "builtins.KeyError", "traceback": TEXT}}
UNKNOWN_ID = "0" * 32
without_node = pytest.mark.parametrize("tasks", ["database"], indirect=True)


@pytest.fixture(scope="module")
def site(django_db_setup, django_db_blocker):
    with django_db_blocker.unblock(), derived_site() as site:
        yield site


def backend_of(**node):
    return OrbitBackend("default", {"OPTIONS": {"NODE": node}})


@pytest.fixture
def orbit(site):
    with backend_of(URL=site.server.url).client as client:
        yield client
        client.cancel_tasks(all_tasks=True)


@pytest.fixture(params=["database", "api"])
def tasks(request, site, settings):
    settings.TASKS = settings_of(NODE={} if request.param == "database" else {"URL": site.server.url})
    module = fresh_tasks()
    with module.add.get_backend().client:
        yield module


class Running:
    """A worker that has started the task."""

    def __init__(self, site, orbit, task_id):
        task = orbit.get_task(task_id)
        self.socket = WorkerSocket(site.server.websocket_url, orbit.credentials.token)
        self.socket.hello([task.queue_id], handlers=[(task.handler, "v1")], resource_keys=True)
        self.start()

    def start(self):
        (self.offer,) = self.socket.offers(1)
        self.socket.start(self.offer)

    def report(self, **progress):
        self.socket.request("renew", items=[{**held(self.offer), "progress": progress}])

    def finish(self, outcome="SUCCEEDED", **members):
        self.socket.finish(self.offer, outcome, **members)


@pytest.fixture
def start(site, orbit):
    started = []

    def start(task_id):
        Relay(orbit).run_once()
        started.append(Running(site, orbit, task_id))
        return started[-1]

    yield start
    for running in started:
        running.socket.close()


@contextmanager
def reachable(site):
    address = NodeAddress.objects.create(
        namespace="django/production", machine=socket.gethostname(), url=site.server.url, seen_at=Now()
    )
    try:
        yield
    finally:
        address.delete()


def submit(orbit, payload=None, *, key=None, **options):
    task = SubmitTask("documents", secrets.token_hex(4), payload, **options)
    return orbit.submit_task(key or secrets.token_hex(8), task).task_id


def test_results_are_found_and_canceled_by_tag(tasks, start, orbit):
    tag, backend = f"{TEXT} a{secrets.token_hex(4)}", tasks.add.get_backend()
    tagged = tasks.add.using(tags=tag)

    def find(**filters):
        return [result.id for result in backend.find_results(tag=tag, **filters)]

    assert find() == []
    done = tagged.enqueue(1, 2)
    running = start(done.id)
    running.report(percent=40, message=TEXT)
    running.finish(result=3)
    tasks.add.using(tags=tag.upper()).enqueue(0, 0)
    debounced = tagged.using(debounce=Debounce(tag, 600), sensitive=True)
    superseded, hidden = debounced.enqueue(3, 4), debounced.enqueue(5, 6)
    Relay(orbit).run_once()
    unsent = tagged.enqueue(7, 8)
    newest = [unsent.id, hidden.id, superseded.id, done.id]

    found = backend.find_results(tag=tag, task=tasks.add)
    assert [result.progress for result in found] == [None, None, None, (40, TEXT)]
    for result in found:
        del result.metadata["progress"]
    assert found == [backend.get_result(result_id) for result_id in newest]
    assert [find(before=before, limit=1) for before in newest] == [[hidden.id], [superseded.id], [done.id], []]

    with transaction.atomic(using=PROJECT):
        backend.cancel_all(tag=tag, reason=TEXT)
        later = tagged.enqueue(9, 10)
    Relay(orbit).run_once()
    assert (find(status="READY"), find(status="FAILED")) == ([later.id], newest[:3])


def test_a_running_task_is_found_by_tag_among_many_ready_ones(tasks, start, orbit):
    tag, backend = secrets.token_hex(4), tasks.add.get_backend()
    job = tasks.send.using(tags=tag).enqueue("ada")
    start(job.id)
    tasks.add.using(tags=tag).enqueue_many([((1, 2), {})] * (FEW_TAGGED_MAX + 1))
    while OutboxEntry.objects.filter(state="PENDING").exists():
        Relay(orbit).run_once()

    for filters in ({"status": "RUNNING"}, {"task": tasks.send}):
        assert [result.id for result in backend.find_results(tag=tag, **filters)] == [job.id]
    assert len(backend.reader.cancelable_with_tag(tag)) == FEW_TAGGED_MAX + 2


def test_a_tag_cancels_its_child_of_a_shared_task_that_is_spared(tasks, start, orbit):
    tag = secrets.token_hex(4)
    send = tasks.send.using(unique=tag)
    job = send.enqueue("ada")
    running = start(job.id)
    parent = {
        "parent_task_id": running.offer["task"]["task_id"],
        "parent_fencing_token": running.offer["fencing_token"],
    }
    child = submit(orbit, tags=[tag], **parent)
    send.using(tags=tag).enqueue("ada")
    Relay(orbit).run_once()

    send.get_backend().cancel_all(tag=tag)
    Relay(orbit).run_once()

    assert (orbit.get_task(job.id).cancel_requested, orbit.get_task(child).state) == (False, "CANCELED")


def found_and_queries(backend, **search):
    with (
        patch.object(OrbitTables, "rows", autospec=True, side_effect=OrbitTables.rows) as in_orbit,
        CaptureQueriesContext(connections[PROJECT]) as queries,
    ):
        found = [result.id for result in backend.find_results(**search)]
    return found, in_orbit.call_count + sum("orbit_outbox" in query["sql"] for query in queries)


@without_node
def test_tasks_of_other_kinds_are_skipped_in_few_queries(tasks, orbit):
    tag, backend = secrets.token_hex(4), tasks.add.get_backend()
    job = tasks.add.using(tags=tag).enqueue(1, 2)
    Relay(orbit).run_once()
    other = SubmitTask("documents", "other", None, tags=[tag])
    for _ in range(2000 // 25):
        orbit.submit_tasks([BatchItem(secrets.token_hex(8), other) for _ in range(25)])

    for filters, most in (({"task": tasks.add}, 8), ({}, 60)):
        found, queries = found_and_queries(backend, tag=tag, **filters)
        assert found == [job.id]
        assert queries <= most


@without_node
def test_waiting_for_a_finished_task_reads_it_once(tasks, start):
    result = tasks.add.enqueue(1, 2)
    start(result.id).finish(result=3)

    with (
        patch.object(OrbitTables, "rows", autospec=True, side_effect=OrbitTables.rows) as in_orbit,
        CaptureQueriesContext(connections[PROJECT]) as queries,
    ):
        result.wait(10)

    assert result == tasks.add.get_result(result.id)
    assert result.return_value == 3
    assert in_orbit.call_count + sum("orbit_outbox" in query["sql"] for query in queries) <= 5


@without_node
def test_a_page_of_results_by_tag_takes_few_queries(tasks, orbit):
    tasks.add.using(tags="page").enqueue_many([((1, 2), {})] * 40)
    Relay(orbit).run_once()

    with (
        patch.object(OrbitTables, "rows", autospec=True, side_effect=OrbitTables.rows) as in_orbit,
        CaptureQueriesContext(connections[PROJECT]) as queries,
    ):
        found = tasks.add.get_backend().find_results(tag="page", limit=30)
        assert [(result.tags, result.progress) for result in found] == [(("page",), None)] * 30

    assert in_orbit.call_count + sum("orbit_outbox" in query["sql"] for query in queries) <= 8
    Relay(orbit).run_once()


def test_a_result_follows_its_task(tasks, start):
    result = tasks.add.enqueue(2, b=3)
    assert (tasks.add.get_result(result.id).status, result.progress) == ("READY", None)

    running = start(result.id)
    running.report(percent=40, message=TEXT)
    result.refresh()
    assert (result.status, result.progress, result.attempts) == ("RUNNING", (40, TEXT), 1)
    with pytest.raises(WaitTimeout, match=r"still RUNNING after 0\.05 s"):
        result.wait(0.05)

    finishing = threading.Timer(0.05, running.finish, kwargs={"result": 5})
    finishing.start()
    assert result.wait().return_value == 5
    finishing.join()
    assert result.started_at <= result.finished_at


def test_a_result_counts_and_cancels_its_children(tasks, orbit, start):
    result, other = tasks.add.enqueue(1), tasks.send.enqueue("ada")
    assert result.child_counts() == ChildCounts(0, 0, 0, 0)
    token = start(result.id).offer["fencing_token"]
    link = {"parent_task_id": orbit.get_task(result.id).task_id, "parent_fencing_token": token}
    done, failed, _ = (submit(orbit, **link) for _ in range(3))
    start(done).finish(result=1)
    start(failed).finish("FAILED", error=ERROR)
    orbit.replay_task(failed, failed)
    assert result.child_counts() == ChildCounts(total=3, succeeded=1, failed=0, unfinished=2)

    with transaction.atomic(using=PROJECT):
        other.cancel()  # Plain cancels are delivered together.
        result.cancel(TEXT, children=True)
    Relay(orbit).run_once()

    assert async_to_sync(result.achild_counts)() == ChildCounts(total=3, succeeded=1, failed=2, unfinished=0)


def test_a_failure_is_read_after_its_outbox_entry_was_pruned(tasks, start):
    result_id = tasks.add.enqueue(2, b=3).id
    start(result_id).finish("FAILED", error=ERROR)
    OutboxEntry.objects.all().delete()

    result = tasks.add.get_result(result_id).wait(0)

    assert (result.status, result.args, result.kwargs, result.progress) == ("FAILED", [2], {"b": 3}, None)
    assert [(error.exception_class, error.traceback) for error in result.errors] == [(KeyError, TEXT)]


def test_a_handle_follows_its_task(tasks, start):
    handle = tasks.greet.delay("Ada")
    running = start(handle.id)
    running.report(percent=0)
    assert (handle.state, handle.progress, handle.task().attempts) == ("RUNNING", (0, None), 1)

    running.finish(result=TEXT)
    OutboxEntry.objects.all().delete()

    assert tasks.app.get_result(handle.id).get(0) == TEXT
    with pytest.raises(NotFound):
        tasks.app.get_result(UNKNOWN_ID)


def test_an_async_view_reads_results_and_handles(tasks, start):
    ids = [tasks.add.enqueue(1).id, tasks.greet.delay("Ada").id]
    for running in map(start, ids):
        running.report(percent=99)
        running.finish(result="done")

    async def view():
        result, handle = await tasks.add.aget_result(ids[0]), await tasks.app.aget_result(ids[1])
        await result.wait_async()
        return result.return_value, await result.aprogress(), await handle.aget(), await handle.aprogress()

    assert async_to_sync(view)() == ("done", (99, None), "done", (99, None))


@contextmanager
def project_options(**options):
    connection = connections[PROJECT]
    connection.close()
    with patch.dict(connection.settings_dict["OPTIONS"], options), closing(connection):
        yield


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_a_transaction_sees_new_commits_and_does_not_block_a_migration(site, tasks, start, has_snapshot):
    snapshot = {"mysql": {"isolation_level": "serializable"}, "postgresql": {"isolation_level": 3}, "sqlite": {}}
    result = tasks.add.enqueue(1)
    running = start(result.id)

    with project_options(**snapshot[engine.chosen_engine()] if has_snapshot else {}), transaction.atomic(using=PROJECT):
        written = tasks.send.enqueue("ada")
        assert tasks.add.get_result(result.id).status == "RUNNING"
        running.finish(result=1)
        assert result.wait(0).return_value == 1
        site.execute("CREATE INDEX of_a_migration ON orbit_attempt (node_id)")
        site.execute("DROP INDEX of_a_migration" + (" ON orbit_attempt" if engine.chosen_engine() == "mysql" else ""))

    assert tasks.send.get_result(written.id).status == "READY"


@pytest.mark.mariadb_only("Only these engines replace the characters that a connection cannot represent.")
def test_the_projects_character_set_does_not_change_a_result(tasks, start):
    result = tasks.add.enqueue(1)
    start(result.id).finish(result=TEXT)

    with project_options(charset="utf8"):
        assert result.wait(0).return_value == TEXT


def same_document(orbit, task_id, **node):
    """Asserts that the tables and the API agree on the task and its attempts, and returns the task's document."""
    reader = backend_of(**node).reader
    expected = {name: value for name, value in orbit.get_task(task_id).raw.items() if name != "waiting"}
    assert reader.task(task_id).raw == expected
    assert [one.raw for one in reader.attempts(task_id)] == [one.raw for one in orbit.task_attempts(task_id)]
    return expected


def test_every_field_equals_that_of_the_api(site, orbit, start):
    options = {
        "resource_key": TEXT,
        "tags": [TEXT],
        "sequence_key": TEXT,
        "sequence_on_failure": "continue",
        "fairness_key": TEXT,
        "expires_in_ms": 10**7,
        "attempt_timeout_ms": 10**6,
    }
    payload = [TEXT, "\0", 10**30, Decimal("0.1000000000000000055")]
    retried = submit(orbit, payload, priority=3, retry=RetryPolicy.safe(2, initial_backoff_ms=100), **options)
    running = start(retried)
    running.report(percent=10, message=TEXT)
    running.finish("FAILED", error=ERROR, retryable=True)
    running.start()
    child = submit(orbit, parent_task_id=retried, parent_fencing_token=running.offer["fencing_token"])
    orbit.cancel_task(retried, same_document(orbit, retried)["revision"], children=False)
    running.finish("CANCELED")
    replay = orbit.replay_task("replay", retried).task_id
    running.start()
    running.finish(result=None)
    start(child).finish("FAILED", error=ERROR)
    lost = submit(orbit, unique_key=TEXT, retry=RetryPolicy.on_request(2))
    late = start(lost)
    expire_leases(site.database_url, orbit.credentials.queue_id("documents"))
    late.finish(result=[TEXT])
    burst = SubmitTask("documents", "debounced", {}, debounce=Debounce("key", 600))
    superseded, latest = (orbit.submit_task(key, burst).task_id for key in ("first", "second"))
    site.execute("UPDATE orbit_task SET yields = 2, plan_id = %s WHERE task_id = %s", UNKNOWN_ID, child)
    secret = orbit.submit_task("secret", SubmitTask("documents", "unserved", [TEXT], sensitive=True)).task_id
    site.execute("UPDATE orbit_task SET erased_at = created_at WHERE task_id = %s", secret)

    documents = [same_document(orbit, one) for one in (retried, child, replay, lost, superseded, latest, secret)]

    assert next(orbit.task_attempts(lost)).late_report.result == [TEXT]
    assert {field.name for field in fields(Task)}.difference(*documents) == {
        "raw",
        "waiting",
        "contents_hidden",
        "refused",
    }


def test_a_call_that_joined_a_running_task_has_its_result_without_the_entry(orbit, tasks, start):
    add = tasks.add.using(unique=True)
    running = start(add.enqueue(1).id)
    joined = add.enqueue(a=1)
    Relay(orbit).run_once()
    running.finish(result=TEXT)

    assert joined.wait(0).return_value == TEXT
    OutboxEntry.objects.all().delete()
    assert add.get_result(joined.id).wait(0).return_value == TEXT


def test_a_reference_means_the_newest_task(site, orbit):
    submit(orbit, key="reused")
    site.execute("DELETE FROM orbit_idempotency_record WHERE idempotency_key = 'reused'")
    newest = submit(orbit, key="reused")

    assert same_document(orbit, reference_of("reused"))["task_id"] == newest


@pytest.mark.parametrize(("application", "namespace"), [("django", "staging"), ("other", "production")])
def test_another_namespace_is_invisible(site, orbit, application, namespace):
    site.add_tenant(application, namespace, "STRICT")
    names = {"APPLICATION": application, "NAMESPACE": namespace}
    own = submit(orbit, key=application)
    with backend_of(URL=site.server.url, **names).client as other:
        foreign = submit(other, key=application)
        submit(other, key="foreign")
        assert same_document(other, foreign, **names)["priority"] == 0

    assert same_document(orbit, reference_of(application))["task_id"] == own
    reader = backend_of().reader
    for read in (reader.task, reader.attempts):
        for task_id in (foreign, reference_of("foreign")):
            with pytest.raises(NotFound):
                read(task_id)


@without_node
def test_the_wait_reason_is_added_if_a_node_can_be_reached(site, orbit, tasks):
    handle = tasks.greet.apply_async(["Ada"], delay=600)
    Relay(orbit).run_once()

    def reasons():
        with pytest.raises(WaitTimeout, match="still SCHEDULED") as timeout:
            handle.get(0)
        return timeout.value.held_back_by, handle.task().waiting

    assert reasons() == (None, None)
    waiting = orbit.get_task(handle.id).waiting
    with reachable(site):
        eventually(lambda: reasons() == (waiting.reason, waiting))


@without_node
def test_a_node_answers_if_the_schema_is_not_the_expected_one(site, tasks, start):
    result = tasks.add.enqueue(1)
    start(result.id).finish(result=1)

    def expect_another_column(execute, sql, *arguments):
        return execute(sql.replace("h.handler_version", "h.added_later"), *arguments)

    def on_connect(connection, **details):
        connection.execute_wrappers.append(expect_another_column)

    with transaction.atomic(using=PROJECT), connections[PROJECT].execute_wrapper(expect_another_column):
        connection_created.connect(on_connect)
        try:
            with pytest.raises(ConnectionLost, match=r"(?s)cannot be read .*added_later.*no Orbit node is running"):
                result.refresh()
            with reachable(site):
                assert result.wait().return_value == 1
        finally:
            connection_created.disconnect(on_connect)


@without_node
def test_a_database_that_the_project_refused_cannot_deny_a_task(tasks):
    with transaction.atomic(using=PROJECT):
        NodeDatabase.objects.update(database_id="e" * 32)
        with pytest.raises(ConnectionLost, match="not those of the database"):
            tasks.add.get_result(UNKNOWN_ID)
        transaction.set_rollback(True, using=PROJECT)


@without_node
def test_results_are_read_before_orbits_tables_exist(tasks):
    with project_database("new"), transaction.atomic(using="new"):
        result = tasks.add.enqueue(1)

        with pytest.raises(TaskResultDoesNotExist):
            tasks.add.get_result(UNKNOWN_ID)
        with pytest.raises(NotFound):
            tasks.app.get_result(UNKNOWN_ID)

        assert (tasks.add.get_result(result.id).status, result.progress) == ("READY", None)
        assert not Path(derived_database().name).is_file()


def test_the_outbox_admin_gets_the_states_of_a_pages_tasks(tasks, orbit, monkeypatch):
    monkeypatch.setattr("orbit_sdk.contrib.django.site.task_states.READ_SECONDS", 60)
    tasks.add.enqueue(1, 2)
    Relay(orbit).run_once()
    entry, pruned = OutboxEntry.objects.latest("pk"), OutboxEntry.objects.latest("pk")
    pruned.task_id = UNKNOWN_ID

    assert list(task_statuses("", [entry, pruned])) == [TaskStatus(entry.task_id, "READY", 0), TaskStatus(UNKNOWN_ID)]

    orbit.cancel_task(entry.task_id, orbit.get_task(entry.task_id).revision)
    replay = OutboxEntry(task_id=orbit.replay_task(entry.task_id, entry.task_id).task_id)

    assert list(task_statuses("", [entry])) == [TaskStatus(entry.task_id, "CANCELED", 0, replayed_as=replay.task_id)]
    assert list(task_statuses("", [replay])) == [TaskStatus(replay.task_id, "READY", 0, created_by_orbit=True)]
