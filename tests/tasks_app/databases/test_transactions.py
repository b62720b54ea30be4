"""`unit`: all or nothing, run again as a whole where the database took it back, never where it may be committed."""

import itertools
import resource
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from django.db import InterfaceError, OperationalError, close_old_connections, connection

from tasks_app.databases import transactions
from tasks_app.databases.backend import backend_of
from tasks_app.databases.time_limits import enable_keepalive
from tasks_app.databases.transactions import CommitOutcomeUnknown, Tx, reading, run_transaction, transaction_deadline
from tasks_app.models import Queue
from tasks_app.observability.telemetry import COMMITS_UNKNOWN, DATABASE_RETRIES
from tests.support.database_proxy import DatabaseProxy, How, Loss, When
from tests.tasks_app.concurrency import await_lock_wait, beside, connect_outside, together
from tests.tasks_app.factories import Tenant, rows_of

SERVER = pytest.mark.server_only("row locks, deadlocks and lost connections are a server's")
IS_POSTGRESQL = connection.vendor == "postgresql"

SESSION_ID = "SELECT pg_backend_pid()" if IS_POSTGRESQL else "SELECT CONNECTION_ID()"
KILL = "SELECT pg_terminate_backend(%s, 60000)" if IS_POSTGRESQL else "KILL CONNECTION %s"
DEADLOCK = "40P01" if IS_POSTGRESQL else 1213
INSERT = "INSERT INTO orbit_resource_key (namespace_id, resource_key, held) VALUES (%s, %s, %s)"


@pytest.fixture
def outside(database: None) -> Iterator[Any]:
    """A connection of somebody else to the same database."""
    with connect_outside() as other:
        yield other


def hold(other: Any, name: str) -> Any:
    """Locks the row of a key in a transaction of somebody else; the cursor to end it with."""
    (ref,) = [row.resource_ref for row in rows_of("orbit_resource_key") if row.resource_key == name]
    cursor = other.cursor()
    cursor.execute("START TRANSACTION")
    cursor.execute(f"SELECT held FROM orbit_resource_key WHERE resource_ref = {ref} FOR UPDATE")
    return cursor


def touch(tx: Tx, name: str) -> None:
    tx.execute("UPDATE orbit_resource_key SET recheck_at = 1 WHERE resource_key = %s", [name])


def add_key(tx: Tx, tenant: Tenant, name: str) -> None:
    """Something that can be seen afterwards."""
    tx.insert("orbit_resource_key", ("namespace_id", "resource_key", "held"), [(tenant.namespace_id, name, 0)])


def keys() -> list[str]:
    return sorted(row.resource_key for row in rows_of("orbit_resource_key"))


def retries(code: int | str) -> float:
    return DATABASE_RETRIES.labels(code=str(code))._value.get()


class Body:
    """The function of a unit: each run adds the key `run N`, and the first runs fail with these error codes."""

    def __init__(self, tenant: Tenant, *codes: int) -> None:
        self._tenant, self._codes = tenant, codes
        self.runs = 0
        self.after_commit: list[int] = []

    def __call__(self, tx: Tx) -> int:
        run = self.runs = self.runs + 1
        tx.after_commit(lambda: self.after_commit.append(run))
        add_key(tx, self._tenant, f"run {run}")
        if run <= len(self._codes):
            raise OperationalError(self._codes[run - 1], "the server's words")
        return run


# -- all or nothing


@pytest.mark.smoke
def test_a_transaction_that_raises_is_rolled_back(tenant: Tenant):
    def run(tx: Tx) -> None:
        add_key(tx, tenant, "a")
        raise ValueError("no")

    with pytest.raises(ValueError, match="no"):
        run_transaction(run)
    assert keys() == []


def test_set_rollback_discards_the_writes_and_returns_the_result(tenant: Tenant):
    notified: list[str] = []

    def run(tx: Tx) -> str:
        add_key(tx, tenant, "a")
        tx.after_commit(lambda: notified.append("a"))
        tx.set_rollback()
        return "refused"

    assert run_transaction(run) == "refused"
    assert (keys(), notified) == ([], [])
    run_transaction(lambda tx: add_key(tx, tenant, "b"))
    assert keys() == ["b"]


def test_a_broken_rule_dooms_the_whole_transaction_even_if_the_body_swallows_it(tenant: Tenant):
    """No half transaction ever commits: a statement that failed may have been one of several."""

    def run(tx: Tx) -> None:
        add_key(tx, tenant, "a")
        try:
            add_key(tx, tenant, "a")
        except Exception:
            add_key(tx, tenant, "b")

    with pytest.raises(Exception, match="(?i)unique|duplicate|transaction"):
        run_transaction(run)
    assert keys() == []


def test_a_transaction_inside_a_transaction_is_refused(tenant: Tenant):
    def run(tx: Tx) -> None:
        add_key(tx, tenant, "a")
        run_transaction(lambda inner: add_key(inner, tenant, "b"))

    with pytest.raises(RuntimeError, match="durable"):
        run_transaction(run)
    assert keys() == []


def test_a_script_runs_every_statement_and_counts_the_rows_of_each(tenant: Tenant):
    """A row that is matched and already has the value is counted too."""
    run_transaction(lambda tx: tx.script([(INSERT, [tenant.namespace_id, name, 0]) for name in "abc"]))
    update = "UPDATE orbit_resource_key SET recheck_at = 1 WHERE resource_key"
    script = [(f"{update} <> %s", ["a"]), (f"{update} = %s", ["none"]), (f"{update} = %s", ["c"])]
    assert run_transaction(lambda tx: tx.script(script)) == [2, 0, 1]


def test_a_script_that_fails_in_the_middle_leaves_nothing(tenant: Tenant):

    script = [(INSERT, [tenant.namespace_id, key, held]) for key, held in (("a", 0), ("b", -1), ("c", 0))]
    with pytest.raises(Exception, match="resource_key_held_not_negative"):
        run_transaction(lambda tx: tx.script(script))
    assert keys() == []
    assert run_transaction(lambda tx: add_key(tx, tenant, "d")) is None, "the connection is usable afterwards"


@pytest.mark.mariadb_only("Galera is a MariaDB cluster")
def test_what_follows_an_abort_inside_a_script_does_not_take_effect_alone(tenant: Tenant):
    """Galera takes a transaction back between two statements of a packet, runs the rest, and tells the error last."""

    def run(tx: Tx) -> None:
        tx.script([(INSERT, [tenant.namespace_id, "a", 0]), ("ROLLBACK", []), (INSERT, [tenant.namespace_id, "b", 0])])
        tx.set_rollback()

    run_transaction(run)
    assert keys() == []


@pytest.mark.mariadb_only("the session's autocommit mode is switched lazily")
def test_what_is_read_after_a_transaction_opens_no_transaction(tenant: Tenant):
    """An open one would keep old rows and locks on tables for as long as the thread idles."""
    assert run_transaction(lambda tx: tx.row("SELECT @@autocommit")) == (0,)
    with reading() as tx:
        assert tx.row("SELECT @@autocommit") == (1,)
    run_transaction(lambda tx: add_key(tx, tenant, "a"))
    assert rows_of("(SELECT @@autocommit AS is_on) settings")[0].is_on == 1


def test_text_that_looks_like_sql_or_a_placeholder_is_only_text(tenant: Tenant):
    names = ["'; DROP TABLE orbit_task; --", "100%s", "%", "a;b", "\\", '"', "\u2028"]
    if not IS_POSTGRESQL:
        names.append("\0")
    run_transaction(lambda tx: tx.script([(INSERT, [tenant.namespace_id, name, 0]) for name in names]))
    assert keys() == sorted(names)


def test_reading_sees_what_is_committed_and_opens_no_transaction(tenant: Tenant):
    with reading() as tx:
        assert tx.row("SELECT COUNT(*) FROM orbit_resource_key") == (0,)
        beside(lambda: run_transaction(lambda inner: add_key(inner, tenant, "a"))).result()
        assert tx.row("SELECT COUNT(*) FROM orbit_resource_key") == (1,)


# -- after commit


def test_what_is_to_happen_after_commit_happens_after_it_and_in_order(tenant: Tenant):
    seen: list[Any] = []

    def run(tx: Tx) -> None:
        tx.after_commit(lambda: seen.append(keys()))
        tx.after_commit(lambda: seen.append("second"))
        add_key(tx, tenant, "a")
        assert seen == []

    run_transaction(run)
    assert seen == [["a"], "second"]


def test_an_error_after_the_commit_never_runs_the_transaction_again(tenant: Tenant):
    """What follows the commit may fail in any way; the commit has happened."""

    def run(tx: Tx) -> None:
        add_key(tx, tenant, f"run {len(keys())}")

        def told() -> None:
            raise OperationalError(1213, "Deadlock found")

        tx.after_commit(told)

    with pytest.raises(OperationalError):
        run_transaction(run)
    assert keys() == ["run 0"]


# -- run again as a whole


@pytest.mark.parametrize("code", [1213, 1205, 1020])
def test_what_the_server_rolled_back_is_run_again_as_a_whole_and_reports_once(tenant: Tenant, code: int):
    body, before = Body(tenant, code, code), retries(code)
    assert run_transaction(body) == 3
    assert (keys(), body.after_commit, retries(code) - before) == (["run 3"], [3], 2)


@pytest.mark.parametrize(("seconds", "runs"), [(30, transactions.TRIES_MAX), (0, 1)])
def test_the_tries_are_bounded_in_number_and_time_and_the_cause_is_reported(tenant: Tenant, monkeypatch, seconds, runs):
    monkeypatch.setattr(transactions, "_backoff_seconds", lambda attempt: 0.0)
    monkeypatch.setattr(transactions, "TRANSACTION_SECONDS_MAX", seconds)
    body = Body(tenant, *[1213] * 100)
    with pytest.raises(OperationalError, match="1213"):
        run_transaction(body)
    assert body.runs == runs


def lock_wait_seconds() -> int:
    """How long a unit of this thread would wait for a lock."""
    if connection.vendor == "sqlite":
        return int(run_transaction(lambda tx: tx.row("PRAGMA busy_timeout"))[0]) // 1000
    if IS_POSTGRESQL:
        return int(run_transaction(lambda tx: tx.row("SHOW lock_timeout"))[0].removesuffix("s"))
    return int(run_transaction(lambda tx: tx.row("SELECT @@innodb_lock_wait_timeout"))[0])


def test_a_lock_is_awaited_until_the_caller_gives_up_and_the_next_one_as_usual(tenant: Tenant):
    usual = lock_wait_seconds()
    with transaction_deadline(time.monotonic()):
        assert lock_wait_seconds() == 1
        with transaction_deadline(time.monotonic() + 3600):
            assert lock_wait_seconds() == 1
    assert lock_wait_seconds() == usual > 1


@pytest.mark.parametrize("attempt", range(1, transactions.TRIES_MAX + 1))
def test_the_pause_between_tries_is_short_and_bounded(attempt: int):
    pauses = [transactions._backoff_seconds(attempt) for _ in range(50)]
    assert all(transactions.BACKOFF_SECONDS_MIN <= pause <= transactions.BACKOFF_SECONDS_MAX for pause in pauses)
    assert len(set(pauses)) > 1


@SERVER
def test_a_deadlock_is_resolved_by_running_the_victim_again(tenant: Tenant):
    """Two units take two rows in opposite order: one is the victim, both take effect."""
    for name in ("a", "b"):
        run_transaction(lambda tx, name=name: add_key(tx, tenant, name))
    refs = {row.resource_key: row.resource_ref for row in rows_of("orbit_resource_key")}
    both_hold_one = threading.Barrier(2)
    before = retries(DEADLOCK)

    def moves(first: str, second: str) -> Callable[[], None]:
        met: list[bool] = []

        def run(tx: Tx) -> None:
            add = "UPDATE orbit_resource_key SET recheck_at = COALESCE(recheck_at, 0) + 1 WHERE resource_ref = %s"
            tx.execute(add, [refs[first]])
            if not met:
                met.append(True)
                both_hold_one.wait(20)
            tx.execute(add, [refs[second]])

        return lambda: run_transaction(run)

    assert together([moves("a", "b"), moves("b", "a")]) == [None, None]
    assert [row.recheck_at for row in rows_of("orbit_resource_key")] == [2, 2]
    assert retries(DEADLOCK) - before >= 1


@SERVER
def test_a_lock_that_is_waited_for_too_long_rolls_the_whole_transaction_back_and_runs_it_again(
    tenant: Tenant, outside: Any
):
    """1205 rolls back only the statement in the server; a half unit must not be committed."""
    run_transaction(lambda tx: add_key(tx, tenant, "locked"))
    holder = hold(outside, "locked")
    runs: list[int] = []

    def run(tx: Tx) -> None:
        runs.append(1)
        add_key(tx, tenant, f"run {len(runs)}")
        if len(runs) == 1:
            tx.execute("SET LOCAL lock_timeout = 100" if IS_POSTGRESQL else "SET innodb_lock_wait_timeout = 1")
        else:
            holder.execute("ROLLBACK")
        touch(tx, "locked")

    run_transaction(run)
    assert keys() == ["locked", "run 2"]
    connection.close()  # its time-out was changed


@SERVER
@pytest.mark.parametrize("pending", [False, True], ids=["between statements", "during a statement"])
def test_a_connection_killed_inside_the_transaction_leaves_nothing_half_done(
    tenant: Tenant, outside: Any, pending: bool
):
    """What follows a reconnect must not commit without what came before it."""
    run_transaction(lambda tx: add_key(tx, tenant, "locked"))
    runs: list[int] = []

    def run(tx: Tx) -> None:
        runs.append(1)
        add_key(tx, tenant, f"first {len(runs)}")
        if len(runs) == 1:
            (number,) = tx.row(SESSION_ID)
            if pending:
                with connect_outside() as holder:
                    hold(holder, "locked")
                    killer = beside(lambda: (await_lock_wait(), outside.cursor().execute(KILL, [number])))
                    try:
                        touch(tx, "locked")
                    finally:
                        killer.result()
            else:
                outside.cursor().execute(KILL, [number])
        add_key(tx, tenant, f"second {len(runs)}")

    run_transaction(run)
    assert keys() == ["first 2", "locked", "second 2"]


@SERVER
def test_a_read_finds_the_database_again_that_was_away_while_its_thread_was_idle(tenant: Tenant, proxy: DatabaseProxy):
    with reading() as tx:
        assert tx.row("SELECT 1") == (1,)
        proxy.cut()
        assert tx.queries(("SELECT 2", ()), ("SELECT 3", ())) == [[(2,)], [(3,)]]


@SERVER
def test_a_connection_cut_anywhere_in_an_answer_never_leaves_out_what_follows(tenant: Tenant, proxy: DatabaseProxy):
    """In the middle of the names of columns the driver takes the end of the connection for the end of the answers."""
    asked = [(f"SELECT {number} AS x, {number} AS y", ()) for number in range(3)]
    answers: list[list[list[tuple[Any, ...]]]] = []

    def run(tx: Tx) -> list[list[tuple[Any, ...]]]:
        answers.append([])
        answers[-1] = tx.queries(*asked)
        return answers[-1]

    for packets in itertools.count():
        run_transaction(lambda tx: tx.row("SELECT 1"))  # so that a connection is there
        answers.clear()
        proxy.cut_after(packets)
        run_transaction(run, on_unknown=list)
        assert answers[-1] == [[(number, number)] for number in range(3)]
        if len(answers) == 1:
            break  # it was the answer to COMMIT that was cut
    assert packets > len(asked)


@SERVER
def test_a_read_through_a_model_is_run_again_wherever_its_answer_was_cut(tenant: Tenant, proxy: DatabaseProxy):
    """Django closes the cursor of a query that failed, and the driver then looks for more answers on the connection."""
    runs: list[int] = []

    def run(tx: Tx) -> Queue | None:
        runs.append(1)
        return Queue.objects.select_for_update().first()

    for packets in itertools.count():
        with reading() as tx:
            tx.row("SELECT 1")  # a connection is there, and the next packet begins with a SET
        runs.clear()
        proxy.cut_after(packets)
        found = run_transaction(run, on_unknown=lambda: None)
        if found is None:
            break  # it was the answer to COMMIT that was cut
        assert (found.queue_id, len(runs)) == (tenant.queue_id, 2)
    assert packets > 2


@SERVER
def test_a_change_outside_a_transaction_is_never_sent_again(tenant: Tenant, proxy: DatabaseProxy):
    with reading() as tx:
        tx.row("SELECT 1")
        proxy.cut()
        with pytest.raises(OperationalError):
            tx.execute("UPDATE orbit_resource_key SET held = held + 1")


@SERVER
def test_a_database_that_stays_away_is_reported_at_once(tenant: Tenant, proxy: DatabaseProxy):
    runs: list[int] = []

    def run(tx: Tx) -> None:
        runs.append(1)
        add_key(tx, tenant, "a")
        proxy.refuse()
        proxy.cut()
        add_key(tx, tenant, "b")

    try:
        with pytest.raises((OperationalError, InterfaceError)) as told:
            run_transaction(run)
    finally:
        proxy.refuse(False)
    assert transactions.is_database_unavailable(told.value)
    assert len(runs) == 1, "the second try finds no connection"
    assert keys() == []


@SERVER
@pytest.mark.parametrize("code", ["25006"] if IS_POSTGRESQL else [1047, 1290, 1836, 1792, 1015, 1036, 3989, 3796])
def test_a_server_that_takes_no_changes_is_left_at_once_by_transactions_reads_and_the_orm(
    tenant: Tenant, proxy: DatabaseProxy, code: int
):
    """It answers pings: a connection that was kept would stay with it for as long as it lives."""
    run_transaction(lambda tx: add_key(tx, tenant, "before"))
    proxy.demote(code)
    run_transaction(lambda tx: add_key(tx, tenant, "after"))
    assert keys() == ["after", "before"]

    proxy.demote(code)
    with reading() as tx:
        assert tx.row("SELECT 1") == (1,)

    proxy.demote(code)
    assert Queue.objects.count() >= 0


# -- the answer to COMMIT is lost


@SERVER
@pytest.mark.parametrize("how", [How.CLOSE, How.RESET])
@pytest.mark.parametrize("when", When)
def test_a_commit_whose_answer_was_lost_is_never_run_again_blindly(
    tenant: Tenant, proxy: DatabaseProxy, when: When, how: How
):
    body = Body(tenant)
    proxy.lose(Loss(when, how))
    with pytest.raises(CommitOutcomeUnknown):
        run_transaction(body)
    assert (body.runs, body.after_commit, keys()) == (1, [], ["run 1"] if when is When.AFTER else [])
    assert [commit.committed for commit in proxy.lost] == [when is When.AFTER]


@pytest.mark.slow
@SERVER
def test_a_long_running_command_detects_a_silent_network(tenant, proxy, monkeypatch):
    monkeypatch.setattr("tasks_app.databases.time_limits.PEER_SILENCE_SECONDS", 2)
    with backend_of(connection).long_statements():
        proxy.lose(Loss(When.AFTER, How.SILENCE))
        with pytest.raises(CommitOutcomeUnknown):
            run_transaction(lambda tx: add_key(tx, tenant, "a"))
    assert keys() == ["a"]


@SERVER
@pytest.mark.parametrize("when", When)
def test_the_identity_is_looked_up_on_a_new_connection(tenant: Tenant, proxy: DatabaseProxy, when: When):
    proxy.lose(Loss(when))
    assert run_transaction(
        lambda tx: add_key(tx, tenant, "a"), on_unknown=lambda: run_transaction(lambda tx: keys())
    ) == (["a"] if when is When.AFTER else [])


@SERVER
def test_a_commit_that_the_server_refused_is_a_definite_rollback(tenant: Tenant, monkeypatch: pytest.MonkeyPatch):
    """1213 as the answer to COMMIT (a cluster's certification) says for certain that nothing happened."""
    refused: list[int] = []
    real = connection._commit

    def commit() -> None:
        if not refused:
            refused.append(1)
            connection._rollback()
            raise OperationalError(1213, "Deadlock found at commit")
        real()

    monkeypatch.setattr(connection, "_commit", commit)
    run_transaction(Body(tenant))
    assert keys() == ["run 2"]


@pytest.mark.mariadb_only("these errors come from MariaDB and MySQL clusters")
@pytest.mark.parametrize("code", [1180, 3100], ids=["Galera", "Group Replication"])
@pytest.mark.parametrize("committed", [True, False])
def test_a_commit_that_a_server_without_its_cluster_refused_is_looked_up(
    tenant: Tenant, monkeypatch: pytest.MonkeyPatch, code: int, committed: bool
):
    """The rest of the cluster may have committed it."""
    end = connection._commit if committed else connection._rollback

    def commit() -> None:
        end()
        raise OperationalError(code, "Got error during COMMIT")

    before = COMMITS_UNKNOWN._value.get()
    with monkeypatch.context() as cluster:
        cluster.setattr(connection, "_commit", commit)
        assert run_transaction(lambda tx: add_key(tx, tenant, "a"), on_unknown=keys) == (["a"] if committed else [])
    assert COMMITS_UNKNOWN._value.get() - before == 1


@SERVER
def test_a_connection_that_idled_too_long_serves_the_next_transaction(tenant: Tenant, outside: Any, monkeypatch):
    """The server closes idle connections."""
    monkeypatch.setattr("tasks_app.databases.pooled_wrapper.IDLE_SECONDS_BEFORE_PING", 0.0)
    (number,) = run_transaction(lambda tx: tx.row(SESSION_ID))
    outside.cursor().execute(KILL, [number])
    run_transaction(Body(tenant))
    assert keys() == ["run 1"]


@SERVER
def test_djangos_per_request_checks_need_no_database(
    tenant: Tenant, proxy: DatabaseProxy, monkeypatch: pytest.MonkeyPatch
):
    """Where it failed, every answer during an outage was 500, that of an unknown path too."""
    monkeypatch.setattr("tasks_app.databases.pooled_wrapper.IDLE_SECONDS_BEFORE_PING", 0.0)
    run_transaction(lambda tx: add_key(tx, tenant, "a"))
    proxy.refuse()
    proxy.cut()
    try:
        close_old_connections()
    finally:
        proxy.refuse(False)
    assert keys() == ["a"]


# -- SQLite


@pytest.mark.sqlite_only("one writer at a time is SQLite's")
def test_many_writers_are_served_one_after_the_other_without_an_error(tenant: Tenant):
    outcomes = together([lambda n=n: run_transaction(lambda tx: add_key(tx, tenant, str(n))) for n in range(16)])
    assert outcomes == [None] * 16
    assert len(keys()) == 16


def test_which_errors_mean_a_lost_connection():
    lost = [InterfaceError(0, ""), *(OperationalError(code, "") for code in (2006, 2013, 2026, 5014, 1927, 3169, 4031))]
    others = [OperationalError(1213, "deadlock"), OperationalError(1153, "too large"), OperationalError("is locked")]
    assert [error for error in lost + others if transactions.is_lost(error)] == lost


def test_a_connection_that_took_the_last_file_descriptor_is_watched_for_silence():
    """Without that, a process with too many open files would answer INTERNAL and not UNAVAILABLE."""
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as line:
        resource.setrlimit(resource.RLIMIT_NOFILE, (0, before[1]))
        try:
            enable_keepalive(line.fileno())
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, before)
        assert line.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) == (sys.platform == "linux")
