"""Each transaction brings its own settings, and the backend tells failed, lost and retryable requests apart."""

import contextlib

import pytest
from django.db import DataError, IntegrityError, OperationalError, ProgrammingError, connection, transaction
from django.test.utils import CaptureQueriesContext

from tasks_app.databases.transactions import Tx, error_code, is_lost, run_transaction, violated
from tests.support import engine
from tests.support.database_proxy import How, Loss, When
from tests.support.databases import connect, private_database
from tests.support.pgbouncer import pgbouncer
from tests.support.proxies import proxy_to
from tests.support.waiting import eventually

pytestmark = [pytest.mark.database, pytest.mark.postgresql_only("tests its backend")]

# Each setting's default for the role, and the value that Orbit needs.
SETTINGS = {
    "search_path": ("public", "orbit"),
    "timezone": ("Asia/Tokyo", "UTC"),
    "jit": ("on", "off"),
    "synchronous_commit": ("off", "on"),
    "lock_timeout": ("1h", "5s"),
    "statement_timeout": ("1h", "11s"),
    "idle_in_transaction_session_timeout": ("1h", "10s"),
    "client_min_messages": ("error", "warning"),
    "transaction_isolation": ("serializable", "read committed"),
}
DEFAULTS, WANTED = zip(*SETTINGS.values(), strict=True)
SHOW = "SELECT " + ", ".join(f"current_setting('{name}')" for name in SETTINGS)
INSERT = "INSERT INTO item (id) VALUES (1)"


@pytest.fixture(scope="module")
def url():
    with private_database("sessions") as url:
        with connect(url) as owner:
            owner.execute("CREATE SCHEMA orbit; CREATE TABLE django_migrations AS SELECT 1")
            owner.execute(
                "CREATE TABLE item (id int PRIMARY KEY CONSTRAINT is_positive CHECK (id > 0), name text UNIQUE)"
            )
        yield url


@pytest.fixture(autouse=True)
def owner(url, use):
    use(url)
    with connect(url) as owner:
        yield owner
        owner.execute("DELETE FROM item; ALTER ROLE current_user RESET ALL")


def count():
    return Tx().row("SELECT count(*) FROM item")[0]


def terminate(owner, tx):
    owner.execute("SELECT pg_terminate_backend(%s, 60000)", tx.row("SELECT pg_backend_pid()"))


@pytest.fixture
def other_defaults(owner):
    for name, (default, _) in SETTINGS.items():
        variable = f"default_{name}" if name == "transaction_isolation" else name
        owner.execute(f"ALTER ROLE current_user SET {variable} = '{default}'")


def test_a_direct_connection_sends_a_read_alone_and_keeps_its_settings(other_defaults):
    *values, sent = Tx().row(f"{SHOW}, current_query()")

    assert sent == f"{SHOW}, current_query()"
    differing = {name for name, value in zip(SETTINGS, values, strict=True) if value != SETTINGS[name][1]}
    assert differing <= {"synchronous_commit"}
    assert Tx().row(f"WITH written AS ({INSERT}) {SHOW}") == WANTED
    assert run_transaction(lambda tx: tx.row(SHOW)) == WANTED


def test_a_concurrent_index_build_is_free_of_the_time_limits(other_defaults, owner):
    owner.execute(
        f"{INSERT}; CREATE FUNCTION unlimited(int) RETURNS int IMMUTABLE LANGUAGE plpgsql"
        " AS $$ BEGIN ASSERT current_setting('statement_timeout') = '1h'; RETURN 1; END $$"
    )
    try:
        Tx().execute("CREATE INDEX CONCURRENTLY ON orbit.item (orbit.unlimited(id))")
    finally:
        owner.execute("DROP FUNCTION unlimited CASCADE")

    assert Tx().row("SELECT current_setting('statement_timeout')") == ("11s",)


def test_a_concurrent_index_build_has_the_assumed_role(use, owner):
    use(engine.postgres_admin_url(owner.info.dbname), assume_role="pg_read_all_data")

    with pytest.raises(ProgrammingError, match="must be owner"):
        Tx().execute("CREATE INDEX CONCURRENTLY ON orbit.item (id)")


def test_settings_apply_behind_pgbouncer_and_do_not_reach_its_other_clients(url, use, owner, other_defaults):
    with pgbouncer(url, pool_size=1) as pooled, type(owner).connect(pooled, autocommit=True) as project:
        use(pooled)
        assert {Tx().row(SHOW) for _ in range(10)} == {WANTED}
        assert run_transaction(lambda tx: [tx.row(SHOW), tx.row(SHOW)]) == [WANTED, WANTED]

        assert project.execute(SHOW).fetchone() == DEFAULTS
        assert project.execute("SELECT name FROM pg_prepared_statements").fetchall() == []


@pytest.mark.parametrize("level", ["local", "remote_apply"])
def test_a_durable_commit_level_is_kept(owner, level):
    owner.execute(f"ALTER ROLE current_user SET synchronous_commit = {level}")

    assert Tx().row("SHOW synchronous_commit") == (level,)


def test_settings_survive_a_rollback_to_the_first_savepoint():
    with transaction.atomic():
        with pytest.raises(DataError), transaction.atomic():
            Tx().row("SELECT 1 / 0")

        assert Tx().row(SHOW) == WANTED


def test_long_statements_have_no_time_limit():
    with connection.long_statements():
        assert Tx().row("SHOW statement_timeout") == ("0",)

    assert Tx().row(SHOW) == WANTED


def test_settings_cost_no_round_trip(url, use):
    with contextlib.closing(proxy_to(url)) as proxy:
        use(proxy.instead_of(url))
        with transaction.atomic():
            before = proxy.round_trips
            Tx().execute(INSERT)

        assert proxy.round_trips - before == 2


def test_the_query_log_leaves_the_settings_out():
    with CaptureQueriesContext(connection) as log:
        Tx().row("SELECT %s", [1])

    assert [query["sql"] for query in log] == ["SELECT 1"]


def test_a_batch_returns_the_result_of_each_statement():
    values = ("it's 100%s \\ ; 界", b"\x00\xff", -1, None, True, "plain", "", 2**62)
    writes = [(INSERT, ()), ("DELETE FROM item WHERE id = %s", [2])]
    reads = [("SELECT id-%s FROM item", [-1]), ("SELECT " + ", ".join(["%s"] * len(values)), values)]

    assert run_transaction(lambda tx: tx.script_then_queries(writes, reads)) == ([1, 0], [[(2,)], [values]])


def test_a_commit_after_a_failed_statement_is_an_error():
    def swallow(tx):
        tx.execute(INSERT)
        with contextlib.suppress(DataError), connection.cursor() as cursor:
            cursor.execute("SELECT 1 / 0")

    with pytest.raises(transaction.TransactionManagementError):
        run_transaction(swallow)

    assert count() == 0


@pytest.mark.parametrize(("row", "name"), [((1, "b"), "PRIMARY"), ((2, "a"), "name"), ((0, "b"), "is_positive")])
def test_a_violated_constraint_is_named(row, name):
    with pytest.raises(IntegrityError) as caught:
        Tx().insert("item", ["id", "name"], [(1, "a"), row])

    assert violated(caught.value, name)


@pytest.mark.parametrize(
    ("state", "sessions"),
    [
        *((state, 1) for state in ("40001", "40P01", "55P03")),
        *((state, 2) for state in ("25006", "25P03", "08006", "08P01", "57P01", "57P02", "57P03")),
    ],
)
def test_a_transient_error_is_retried(state, sessions):
    seen = []

    def fail_once(tx):
        seen.append(tx.row("SELECT pg_backend_pid()"))
        tx.execute(INSERT)
        if len(seen) == 1:
            tx.execute(f"DO $$ BEGIN RAISE SQLSTATE '{state}'; END $$")

    run_transaction(fail_once)

    assert (len(seen), len(set(seen)), count()) == (2, sessions, 1)


def test_a_transaction_that_was_idle_for_too_long_is_retried(owner):
    seen = []

    def pause_once(tx):
        seen.append(tx.row("SELECT pg_backend_pid()"))
        if len(seen) == 1:
            tx.execute("SET LOCAL idle_in_transaction_session_timeout = 1")
            eventually(lambda: not owner.execute("SELECT FROM pg_stat_activity WHERE pid = %s", seen[0]).rowcount)
        tx.execute(INSERT)

    run_transaction(pause_once)

    assert (len(seen), count()) == (2, 1)


def test_a_read_only_session_is_replaced(owner):
    owner.execute("ALTER ROLE current_user SET default_transaction_read_only = on")
    with pytest.raises(OperationalError) as caught:
        Tx().execute(INSERT)
    owner.execute("ALTER ROLE current_user RESET ALL")

    assert error_code(caught.value) == "25006"
    assert Tx().execute(INSERT) == 1


def test_a_lost_read_is_repeated_but_a_lost_write_is_not(owner):
    tx = Tx()
    terminate(owner, tx)
    assert tx.row("SELECT 1") == (1,)

    terminate(owner, tx)
    with pytest.raises(OperationalError) as caught:
        tx.execute(INSERT)

    assert is_lost(caught.value)
    assert count() == 0


def test_a_transaction_is_not_continued_on_a_new_connection(owner):
    with pytest.raises(OperationalError), transaction.atomic():
        Tx().execute(INSERT)
        terminate(owner, Tx())
        with contextlib.suppress(OperationalError):
            count()

    assert count() == 0


def test_a_commit_without_a_response_is_looked_up(url, use):
    with contextlib.closing(proxy_to(url)) as proxy:
        use(proxy.instead_of(url), read_timeout=2)
        proxy.lose(Loss(When.AFTER, How.SILENCE))

        assert run_transaction(lambda tx: tx.execute(INSERT), on_unknown=lambda: ("found", count())) == ("found", 1)


def test_an_assumed_role_lasts_for_one_transaction(use, owner):
    use(engine.postgres_admin_url(owner.info.dbname), assume_role=owner.info.user)

    assert Tx().row("SELECT current_user") == (owner.info.user,)
    with connection.connection.cursor() as session:
        session.execute("SELECT current_user = session_user")
        assert session.fetchone() == (True,)


def test_a_listener_has_the_assumed_role(url, use, owner):
    """The login role has no rights of its own, which is the purpose of `assume_role`."""
    owner.execute("CREATE TABLE IF NOT EXISTS orbit_node (state text, heartbeat_at bigint, incarnation text)")
    login = f"login_{owner.info.dbname}"
    admin_url = engine.postgres_admin_url(owner.info.dbname)
    with connect(admin_url) as admin:
        admin.execute(f'''CREATE ROLE "{login}" LOGIN NOINHERIT PASSWORD 'secret' IN ROLE "{owner.info.user}"''')
        admin.execute(f'GRANT CONNECT ON DATABASE "{owner.info.dbname}" TO "{login}"')
    use(url, assume_role=owner.info.user)
    connection.settings_dict.update(USER=login, PASSWORD="secret")

    with connection.channel.listening("here") as subscription:
        assert connection.channel.echo_if_all_listen("echo", silence_seconds=1) == 1
        assert subscription.receive() == ["echo"]
