"""The embedded server sends the outbox of a project whose NODE derives its database.

The tests share one running project. It has `USE_TZ = False`, several aliases in TASKS, and on PostgreSQL its own
schema. `test_restore.py` and `test_derived_node.py` have restores, and copies that are noticed at the start.
"""

import json
import os
import signal
from contextlib import ExitStack, closing, contextmanager
from datetime import timedelta
from itertools import count

import pytest

from tests.support import engine
from tests.support.databases import connect, private_database
from tests.support.fixtures import copy_schema
from tests.support.programs import program_source
from tests.support.sdk.node_project import TASKS, create_orbit_database, execute, project_on
from tests.support.waiting import eventually

pytestmark = [
    pytest.mark.slow,
    pytest.mark.database,
    pytest.mark.server_only("on SQLite, the project sends its outbox"),
]
IS_POSTGRESQL = engine.chosen_engine() == engine.POSTGRESQL
SCHEMA = '"Our 100% shop".' if IS_POSTGRESQL else ""
ENTRIES = f"{SCHEMA}orbit_outbox_outboxentry"
HANDOVER = "This process sends the outbox for now"
# The server drops these options, so they tell the project's sessions from its own.
if IS_POSTGRESQL:
    OPTIONS = {"options": r'-c search_path="Our\ 100%\ shop" -c lock_timeout=1h'}
    IS_PROJECT, TRANSACTION = "current_setting('lock_timeout') = '1h'", "txid_current()"
else:
    OPTIONS = {"init_command": "SET @is_project = 1"}
    # MariaDB shows no transaction's ID. But the connections that accept tasks do nothing else in the outbox.
    IS_PROJECT, TRANSACTION = "@is_project IS NOT NULL", "CONNECTION_ID()"


class Shop:
    """Triggers record who inserts each task, and who marks its entry as sent."""

    def __init__(self, folder, stack):
        self.url = stack.enter_context(private_database("delegation"))
        self.project = project = project_on(self.url, folder, stack, OPTIONS=OPTIONS)
        with (folder / "settings.py").open("a") as settings:
            settings.write(program_source(__file__, "delegation_settings"))
        (folder / "jobs/tasks.py").write_text(TASKS + program_source(__file__, "delegation_tasks"))
        create_orbit_database(self.url)
        copy_schema(project.database_url)
        if IS_POSTGRESQL:
            execute(self.url, f"CREATE SCHEMA {SCHEMA[:-1]}")
        project.manage("migrate", "--skip-checks")
        self._record_writers()
        self._probes = count()
        self._web = project.web()
        self.service = self.start("service")

    def _record_writers(self):
        self.orbit = "orbit." if IS_POSTGRESQL else f"{self.rows('SELECT DATABASE()')[0][0]}_orbit."
        execute(
            self.url,
            f"CREATE TABLE {self.orbit}inserts (task_id TEXT, writer BIGINT)",
            f"CREATE TABLE {self.orbit}marks (entry TEXT, task_id TEXT, writer BIGINT, is_project BOOLEAN)",
        )
        insert = f"INSERT INTO {self.orbit}inserts VALUES (NEW.task_id, {TRANSACTION})"
        mark = f"INSERT INTO {self.orbit}marks VALUES (NEW.key, NEW.task_id, {TRANSACTION}, {IS_PROJECT})"
        self.create_trigger(f"{self.orbit}on_insert", f"AFTER INSERT ON {self.orbit}orbit_task", "TRUE", insert)
        self.create_trigger("on_mark", f"AFTER UPDATE ON {ENTRIES}", "NEW.state = 'SENT' AND OLD.state <> 'SENT'", mark)

    def create_trigger(self, name, event, condition, statement):
        body = f"IF {condition} THEN {statement}; END IF"
        if IS_POSTGRESQL:
            name = name.removeprefix(self.orbit)
            function = f"{self.orbit}{name}()"
            execute(
                self.url,
                f"CREATE FUNCTION {function} RETURNS trigger AS $$ BEGIN {body}; RETURN NEW; END $$ LANGUAGE plpgsql",
            )
            body = f"EXECUTE FUNCTION {function}"
        execute(self.url, f"CREATE TRIGGER {name} {event} FOR EACH ROW {body}")

    def start(self, name, *options):
        service = self.project.start(name, "orbit", "--skip-checks", *options)
        service.wait_until_ready()
        return service

    def call(self, expression):
        """Evaluate an expression in a web process, with the names of the project's tasks."""
        return self._web(f"eval({expression!r}, vars(sys.modules['jobs.tasks']))")

    def enqueue(self, key, **options):
        return self.call(f"note.using(key={key!r}, **{options}).enqueue({key!r}).id")

    def rows(self, query):
        with closing(connect(self.url)) as connection:
            cursor = connection.cursor()
            cursor.execute(query)
            return list(cursor.fetchall())

    def wait(self, condition):
        return eventually(condition, describe=lambda: self.log() + self.service.output())

    def entry(self, key, columns="state"):
        (row,) = self.rows(f"SELECT {columns} FROM {ENTRIES} e WHERE e.key = '{key}'")
        return row if len(row) > 1 else row[0]

    def sender_of(self, key):
        """Wait until the entry is sent. Return "accepting transaction", "server" or "project"."""
        query = (
            f"SELECT is_project, m.writer = i.writer FROM {self.orbit}marks m"
            f" LEFT JOIN {self.orbit}inserts i USING (task_id) WHERE entry = '{key}'"
        )
        ((is_project, is_accepting),) = self.wait(lambda: self.rows(query))
        return "project" if is_project else "accepting transaction" if is_accepting else "server"

    def wait_for_server(self):
        def sends():
            key = f"probe-{next(self._probes)}"
            self.enqueue(key)
            return self.sender_of(key) == "accepting transaction"

        self.wait(sends)

    def state_of(self, result_id):
        rows = self.rows(f"SELECT state FROM {self.orbit}orbit_task WHERE reference = '{result_id}'")
        return rows[0][0] if rows else None

    def log(self):
        """Return what the project's logger for the outbox has received during this test."""
        return (self.project.folder / "outbox.log").read_text()

    def runs(self, name):
        file = self.project.folder / f"{name}.runs"
        return file.read_text().split() if file.exists() else []

    @contextmanager
    def stopped_server(self):
        """The server then finds everything that the block has done at once."""
        (server,) = self.service.nodes()
        os.kill(server, signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(server, signal.SIGCONT)

    @contextmanager
    def transaction(self):
        with closing(connect(self.url)) as connection:
            cursor = connection.cursor()
            cursor.execute("BEGIN")
            yield cursor
            cursor.execute("COMMIT")


@pytest.fixture(scope="module")
def running_shop(tmp_path_factory):
    with ExitStack() as stack:
        yield Shop(tmp_path_factory.mktemp("shop"), stack)


@pytest.fixture
def shop(running_shop):
    running_shop.wait_for_server()
    (running_shop.project.folder / "outbox.log").write_text("")
    return running_shop


def test_entries_are_marked_as_sent_in_the_transaction_that_accepts_them(shop):
    results = shop.call("enqueue_many(note, 'batch', 40)")

    assert {shop.sender_of(f"batch-{number}") for number in range(40)} == {"accepting transaction"}
    shop.wait(lambda: len(shop.runs("batch")) >= 40)
    assert sorted(map(int, shop.runs("batch"))) == list(range(40))
    stored = shop.rows(f"SELECT e.key, reference FROM {ENTRIES} e JOIN {shop.orbit}orbit_task USING (task_id)")
    assert results.items() <= dict(stored).items()
    assert shop.log() == ""


def test_a_sequence_keeps_its_order(shop):
    shop.call("enqueue_many(note_in_order, 'sequence', 40)")

    shop.wait(lambda: len(shop.runs("sequence")) >= 40)
    assert list(map(int, shop.runs("sequence"))) == list(range(40))
    assert shop.sender_of("sequence-39") == "accepting transaction"
    shop.wait(lambda: not shop.rows(f"SELECT id FROM {SCHEMA}orbit_outbox_outboxplace"))


def test_times_are_in_the_projects_zone(shop):
    result_id = shop.call("expiring.using(key='timed').enqueue().id")

    assert shop.sender_of("timed") == "accepting transaction"
    created_at, updated_at = shop.entry("timed", "created_at, updated_at")
    assert timedelta(0) <= updated_at - created_at < timedelta(hours=1)
    # A deadline counts from the entry's time, so a wrong zone would move it by hours.
    query = f"SELECT deadline_at - created_at FROM {shop.orbit}orbit_task WHERE reference = '{result_id}'"
    ((microseconds,),) = shop.rows(query)
    assert round(timedelta(microseconds=microseconds) / timedelta(hours=1)) == 24


def test_a_call_that_was_canceled_in_the_outbox_never_runs(shop):
    with shop.stopped_server():
        result_id = shop.enqueue("canceled")
        shop.call(f"bool(note.get_result({result_id!r}).cancel())")

    assert shop.sender_of("canceled") == "server"
    assert (shop.state_of(result_id), shop.runs("canceled")) == ("CANCELED", [])


def test_a_locked_entry_holds_up_no_task(shop):
    with shop.transaction() as cursor:
        with shop.stopped_server():
            results = [shop.enqueue(key) for key in ("locked", "unlocked")]
            cursor.execute(f"SELECT id FROM {ENTRIES} WHERE id = {shop.entry('locked', 'id')} FOR UPDATE")

        shop.wait(lambda: [shop.state_of(result_id) for result_id in results] == ["SUCCEEDED"] * 2)
        assert (shop.entry("locked"), shop.sender_of("unlocked")) == ("PENDING", "accepting transaction")

    shop.wait(lambda: shop.entry("locked") == "SENT")
    assert shop.runs("locked") == ["0"]


def test_a_cancel_that_commits_after_the_acceptance_still_cancels(shop):
    with shop.stopped_server():
        result_id = shop.call("postponed.using(key='late').enqueue('late').id")
        shop.call("transaction.set_autocommit(False)")
        shop.call(f"bool(note.get_result({result_id!r}).cancel())")
    try:
        shop.wait(lambda: shop.state_of(result_id))
        assert shop.entry("late") == "PENDING"
    finally:
        shop.call("transaction.commit() or transaction.set_autocommit(True)")

    shop.wait(lambda: (shop.state_of(result_id), shop.entry("late")) == ("CANCELED", "SENT"))
    assert shop.runs("late") == []


def test_a_locked_table_holds_up_no_task(shop):
    running = shop.call("held.enqueue('finish').id")
    shop.project.runner_of("finish")

    with shop.transaction() as cursor:
        with shop.stopped_server():
            new = shop.enqueue("unmarked")
            cursor.execute(f"LOCK TABLE {ENTRIES} {'IN SHARE MODE' if IS_POSTGRESQL else 'READ'}")
        (shop.project.folder / "finish").touch()

        shop.wait(lambda: shop.state_of(running) == shop.state_of(new) == "SUCCEEDED")

    shop.wait(lambda: shop.entry("unmarked") == "SENT")
    assert shop.runs("unmarked") == ["0"]


def enqueue_after_renaming(shop, key, value):
    """Reuse the key of a call with the value 1, whose entry is gone. Return the ID of that call's task."""
    shop.call(f"enqueue_under_former_name({key!r}, 1)")
    shop.sender_of(key)
    task_id = shop.entry(key, "task_id")
    execute(shop.url, f"DELETE FROM {ENTRIES} WHERE task_id = '{task_id}'", f"DELETE FROM {shop.orbit}marks")
    shop.call(f"renamed.using(key={key!r}).enqueue({value}).id")
    return task_id


def test_a_key_finds_its_task_under_a_former_name(shop):
    task_id = enqueue_after_renaming(shop, "again", 1)

    assert (shop.sender_of("again"), shop.entry("again", "task_id")) == ("server", task_id)


def test_another_call_with_the_key_is_refused_and_the_project_logs_it(shop):
    enqueue_after_renaming(shop, "taken", 2)

    shop.wait(lambda: shop.entry("taken", "state, error_code") == ("REFUSED", "IDEMPOTENCY_CONFLICT"))
    (line,) = shop.log().splitlines()
    assert line.startswith(f"Orbit refused the outbox entry {shop.entry('taken', 'id')} (taken): IDEMPOTENCY_CONFLICT")


def test_old_entries_are_deleted_through_the_orm(shop):
    shop.enqueue("old")
    shop.sender_of("old")

    long_ago = "next_attempt_at = '2001-01-01', updated_at = '2001-01-01'"
    execute(shop.url, f"UPDATE {ENTRIES} SET {long_ago} WHERE id = {shop.entry('old', 'id')}")

    assert shop.wait(lambda: shop.runs("deleted")) == ["old"]


@pytest.mark.beyond_ci
def test_each_alias_is_sent_by_its_own_server_unless_that_has_no_relay(shop):
    shop.enqueue("report", backend="reports")
    without_relay = shop.start("without_relay", "--backend", "reports", "--no-relay")
    shop.enqueue("same", backend="same")

    assert shop.sender_of("same") == "accepting transaction"
    without_relay.process.terminate()
    assert without_relay.process.wait(60) == 0
    assert shop.entry("report") == "PENDING"

    reports = shop.start("reports", "--backend", "reports")
    assert shop.sender_of("report") == "accepting transaction"
    query = f"SELECT name FROM {shop.orbit}orbit_task JOIN {shop.orbit}orbit_namespace USING (namespace_id)"
    assert shop.rows(f"{query} WHERE task_id = '{shop.entry('report', 'task_id')}'") == [("reports",)]
    reports.process.terminate()
    assert reports.process.wait(60) == 0


def test_the_project_sends_while_the_server_cannot(shop):
    fail = "RAISE 'not for the server'" if IS_POSTGRESQL else "SIGNAL SQLSTATE '45000'"
    shop.create_trigger("refuse", f"BEFORE UPDATE ON {ENTRIES}", f"NOT ({IS_PROJECT})", fail)
    try:
        result_id = shop.enqueue("fallback")

        assert shop.sender_of("fallback") == "project"
    finally:
        execute(shop.url, f"DROP TRIGGER refuse ON {ENTRIES}" if IS_POSTGRESQL else "DROP TRIGGER refuse")

    assert HANDOVER in shop.log()
    shop.wait_for_server()
    shop.wait(lambda: shop.state_of(result_id) == "SUCCEEDED")
    assert shop.runs("fallback") == ["0"]


@pytest.mark.beyond_ci
def test_nothing_is_sent_while_the_database_is_a_copy(shop):
    table = f"{SCHEMA}orbit_outbox_projectdatabase"
    ((original,),) = shop.rows(f"SELECT fingerprint FROM {table}")
    elsewhere = json.dumps(json.loads(original) | {"places": ["production"]})

    def refusals():
        return shop.log().count("the outbox cannot be sent: the project's database is a copy")

    execute(shop.url, f"UPDATE {table} SET fingerprint = '{elsewhere}'")
    try:
        shop.wait(refusals)
        result_id, before = shop.enqueue("copied"), refusals()
        shop.wait(lambda: refusals() >= before + 2)  # The server has had another term.

        assert (shop.entry("copied"), shop.state_of(result_id)) == ("PENDING", None)
    finally:
        execute(shop.url, f"UPDATE {table} SET fingerprint = '{original}'")
    shop.wait(lambda: shop.runs("copied"))


def test_a_killed_server_loses_and_repeats_nothing(shop):
    (server,) = shop.service.nodes()
    # The server is killed in the transaction that accepts the second batch, after it has marked entries.
    wait = (
        "PERFORM pg_advisory_xact_lock(1)" if IS_POSTGRESQL else "DO GET_LOCK(DATABASE(), 60), RELEASE_LOCK(DATABASE())"
    )
    waiting = (
        "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'advisory'"
        if IS_POSTGRESQL
        else "SELECT 1 FROM information_schema.processlist WHERE state = 'User lock' AND INSTR(db, DATABASE())"
    )
    shop.create_trigger("pause", f"AFTER UPDATE ON {ENTRIES}", "NEW.key = 'killed-40'", wait)
    with shop.transaction() as cursor:
        cursor.execute("SELECT pg_advisory_xact_lock(1)" if IS_POSTGRESQL else "SELECT GET_LOCK(DATABASE(), 60)")
        shop.call("enqueue_many(postponed, 'killed', 80)")
        shop.wait(lambda: shop.rows(waiting))
        os.kill(server, signal.SIGKILL)

    entries = f"FROM {ENTRIES} e WHERE e.key LIKE 'killed-%'"
    shop.wait(lambda: shop.rows(f"SELECT DISTINCT state {entries}") == [("SENT",)])
    waiting_tasks = shop.rows(f"SELECT task_id FROM {shop.orbit}orbit_task WHERE state = 'SCHEDULED'")
    assert sorted(waiting_tasks) == sorted(shop.rows(f"SELECT task_id {entries}"))
    assert len(waiting_tasks) == 80
    shop.wait_for_server()
