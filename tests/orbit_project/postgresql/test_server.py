"""What depends on the server's own configuration: a synchronous standby, fsync, TLS and sockets."""

import contextlib
import os
import shutil
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from urllib.parse import quote

import pytest
from django.db import OperationalError, connection

from tasks_app.databases.transactions import CommitOutcomeUnknown, Tx, run_transaction
from tasks_app.databases.upkeep import server_faults
from tests.support.certificates import CertificateAuthority
from tests.support.databases import connect
from tests.support.postgres import private_postgres
from tests.support.waiting import eventually

pytestmark = [pytest.mark.database, pytest.mark.postgresql_only("reconfigures a PostgreSQL server")]

INSERT = "INSERT INTO item VALUES (1)"
WAITING = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'"


@pytest.fixture(scope="module")
def server():
    with private_postgres() as server:
        with connect(server.url) as admin:
            admin.execute("CREATE SCHEMA orbit; CREATE TABLE item (id int)")
            admin.execute("CREATE TABLE django_migrations AS SELECT 'tasks_app' AS app")
        yield server


@contextlib.contextmanager
def configured(server, **settings):
    """Restarts the server with only these settings changed, and yields a superuser's connection."""
    data = server.home / "data"
    (data / "postgresql.auto.conf").write_text("".join(f"{name} = '{value}'\n" for name, value in settings.items()))
    server.run("pg_ctl", "restart", f"--pgdata={data}", "--wait")
    with connect(server.url) as admin:
        admin.execute("CHECKPOINT")  # The checkpointer is what announces synchronous standbys to the sessions.
        yield admin


@contextlib.contextmanager
def interrupting_a_commit(admin, function):
    def interrupt():
        eventually(lambda: admin.execute(f"SELECT {function}(pid) FROM ({WAITING}) AS waiting").rowcount)

    with ThreadPoolExecutor(1) as thread:
        done = thread.submit(interrupt)
        yield
        done.result()


def test_a_commit_that_waits_for_a_standby_is_neither_canceled_nor_acknowledged(server, use):
    use(server.url, read_timeout=2)
    with configured(server, synchronous_standby_names="absent") as admin:
        with pytest.raises(CommitOutcomeUnknown):
            run_transaction(lambda tx: tx.execute(INSERT))

        eventually(lambda: admin.execute(WAITING).rowcount == 1)


@pytest.mark.parametrize("function", ["pg_cancel_backend", "pg_terminate_backend"])
def test_a_commit_that_stopped_waiting_for_its_standby_is_not_acknowledged(server, use, function):
    use(server.url, read_timeout=2)
    with configured(server, synchronous_standby_names="absent", client_min_messages="error") as admin:
        with interrupting_a_commit(admin, function), pytest.raises(CommitOutcomeUnknown):
            run_transaction(lambda tx: tx.execute(INSERT), on_unknown=lambda: Tx().rows("SELECT id FROM item"))


def test_an_unreplicated_write_outside_a_transaction_is_an_error(server, use):
    use(server.url)
    with configured(server, synchronous_standby_names="absent") as admin:
        with interrupting_a_commit(admin, "pg_cancel_backend"), pytest.raises(OperationalError, match="replicated"):
            Tx().execute(INSERT)


def test_a_server_without_fsync_is_refused_unless_that_is_accepted(server, use, settings):
    use(server.url)
    with configured(server, fsync="off"):
        settings.ORBIT = replace(settings.ORBIT, accept_relaxed_durability=False)
        (fault,) = server_faults(connection)
        assert "Run: ALTER SYSTEM SET fsync = on" in fault

        settings.ORBIT = replace(settings.ORBIT, accept_relaxed_durability=True)
        assert server_faults(connection) == []
        assert "fsync off" in connection.upkeep.summary()


def test_neon_is_durable_without_fsync(server, use, settings):
    use(server.url)
    settings.ORBIT = replace(settings.ORBIT, accept_relaxed_durability=False)
    with configured(server, fsync="off", **{"neon.timeline_id": "a" * 32}):
        assert server_faults(connection) == []
        assert "durable" in connection.upkeep.summary()


@pytest.mark.smoke
def test_tls_options_are_enforced(server, use, tmp_path):
    issued = CertificateAuthority(tmp_path).issue("127.0.0.1")
    for source, name in ((issued.certificate, "server.crt"), (issued.key, "server.key")):
        copy = shutil.copy(source, server.home / "data" / name)
        os.chown(copy, server.home.stat().st_uid, -1)
        os.chmod(copy, 0o600)

    with configured(server, ssl="on"):
        use(f"{server.url}?sslmode=verify-full&sslrootcert={issued.authority}")
        assert Tx().row("SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()") == (True,)

        use(f"{server.url}?sslmode=verify-full&sslrootcert={CertificateAuthority(tmp_path).certificate}")
        with pytest.raises(OperationalError, match="certificate verify failed"):
            connection.ensure_connection()

    use(f"{server.url}?sslmode=require")
    with configured(server), pytest.raises(OperationalError, match="does not support SSL"):
        connection.ensure_connection()


def test_a_socket_is_reached_by_its_directory_or_by_a_service(server, use, tmp_path, monkeypatch):
    services = tmp_path / "services"
    services.write_text(f"[shop]\nhost={server.home}\nport={server.port}\nuser=orbit\ndbname=postgres\n")
    monkeypatch.setenv("PGSERVICEFILE", str(services))

    with configured(server, unix_socket_directories=server.home):
        for url in (server.url.replace("127.0.0.1", quote(str(server.home), safe="")), "postgresql://?service=shop"):
            use(url)
            assert Tx().row("SELECT inet_client_addr(), current_database()") == (None, "postgres")


def test_a_project_that_logs_in_as_orbit_keeps_its_tables(server, use):
    with configured(server) as admin:
        url = server.create_database("project")
        use(url)
        assert server_faults(connection) == []
        Tx().execute("CREATE TABLE public.django_migrations (app text)")

        (fault,) = server_faults(connection)
        admin.execute(fault.partition("Run: ")[2])

        use(url)
        assert server_faults(connection) == []
