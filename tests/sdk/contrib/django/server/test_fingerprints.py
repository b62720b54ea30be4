"""Which changes to a database make it a copy."""

from contextlib import closing
from dataclasses import replace

import pytest
from django.db import connection as default_connection
from django.db.utils import ConnectionHandler

from orbit_sdk.contract.fingerprints import Fingerprint, take_fingerprint
from tests.support import postgres_databases
from tests.support.postgres import USER, PrivatePostgres, private_postgres
from tests.support.server import free_port
from tests.support.waiting import eventually

pytestmark = pytest.mark.each_engine

ORIGINAL = Fingerprint(places=["shop"], servers=["primary"], keys=["old"], clusters={"15": "1"})


@pytest.mark.parametrize(
    ("changes", "is_copy"),
    [
        pytest.param({"servers": ["standby"]}, False, id="failover"),
        pytest.param({"keys": ["new"]}, False, id="rotation"),
        pytest.param({"servers": ["standby"], "keys": ["new", "old"]}, False, id="failover during a rotation"),
        pytest.param({"servers": ["upgraded"], "clusters": {"16": "2"}}, False, id="pg_upgrade"),
        pytest.param({"servers": ["staging"], "keys": ["new"]}, True, id="snapshot"),
        pytest.param({"places": ["staging"]}, True, id="another database"),
        pytest.param({"clusters": {"15": "2"}}, True, id="the same object ids in another cluster"),
    ],
)
def test_what_counts_as_a_copy(changes, is_copy):
    assert replace(ORIGINAL, **changes).is_copy_of(ORIGINAL) is is_copy


def test_a_failover_and_a_later_rotation_do_not_add_up():
    failed_over = replace(ORIGINAL, servers=["standby"])

    assert not replace(failed_over, keys=["new"]).is_copy_of(failed_over.added_to(ORIGINAL))


def fingerprint_on(server: PrivatePostgres, key: bytes) -> Fingerprint:
    login = {"NAME": "postgres", "USER": USER, "HOST": "127.0.0.1", "PORT": server.port}
    handler = ConnectionHandler({"default": {"ENGINE": "django.db.backends.postgresql", **login}})
    with closing(handler["default"]) as connection:
        return take_fingerprint(connection, "marked", [key])


@pytest.mark.slow
@pytest.mark.database
@pytest.mark.postgresql_only("promotes a standby")
def test_a_promoted_standby_is_the_original_but_a_restored_dump_is_not(django_db_blocker):
    with private_postgres() as primary, django_db_blocker.unblock():
        with postgres_databases.connect(primary.url) as admin:
            admin.execute("CREATE TABLE public.marked (id int)")
        stored = fingerprint_on(primary, b"key")

        standby, data = replace(primary, port=free_port()), f"--pgdata={primary.home / 'standby'}"
        primary.run("pg_basebackup", data, f"--dbname={primary.url}", "-R", "--checkpoint=fast", "--no-sync")
        standby.run("pg_ctl", "start", data, "-o", f"-p {standby.port} -c external_pid_file=standby.pid")
        try:
            standby.run("pg_ctl", "promote", data)
            assert not fingerprint_on(standby, b"key").is_copy_of(stored)
            assert fingerprint_on(standby, b"staging's key").is_copy_of(stored)
        finally:
            standby.run("pg_ctl", "stop", data, "--mode=immediate")

        with postgres_databases.connect(primary.url) as admin:
            admin.execute("VACUUM FULL public.marked")
            assert not fingerprint_on(primary, b"new key").is_copy_of(stored)
            admin.execute(f"DROP TABLE public.marked; {postgres_databases.dump(primary.url)}")
        assert fingerprint_on(primary, b"key").is_copy_of(stored)


@pytest.mark.slow
@pytest.mark.database
@pytest.mark.postgresql_only("clones a server")
def test_a_restarted_server_is_the_original_but_a_clone_at_its_address_is_not(django_db_blocker):
    with private_postgres() as server, django_db_blocker.unblock():
        with postgres_databases.connect(server.url) as admin:
            admin.execute("CREATE TABLE public.marked (id int)")
        stored = fingerprint_on(server, b"key")
        original, clone = (f"--pgdata={server.home / name}" for name in ("data", "clone"))

        server.run("pg_ctl", "restart", original)
        assert not fingerprint_on(server, b"new key").is_copy_of(stored)

        server.run("pg_basebackup", clone, f"--dbname={server.url}", "--checkpoint=fast", "--no-sync")
        server.run("pg_ctl", "stop", original)
        server.run("pg_ctl", "start", clone, "-o", f"-p {server.port}")
        try:
            assert fingerprint_on(server, b"staging's key").is_copy_of(stored)
            assert not fingerprint_on(server, b"key").is_copy_of(stored)  # a failover
        finally:
            server.run("pg_ctl", "stop", clone, "--mode=immediate")
            server.run("pg_ctl", "restart", original)


@pytest.mark.postgresql_only("imitates Neon")
def test_a_neon_branch_is_a_copy_even_with_the_same_key(db):
    def on_branch(timeline: str) -> Fingerprint:
        default_connection.cursor().execute("SELECT set_config('neon.timeline_id', %s, true)", [timeline])
        return take_fingerprint(default_connection, "orbit_database_identity", [b"key"])

    assert on_branch("b" * 32).is_copy_of(on_branch("a" * 32))
    assert not on_branch("a" * 32).is_copy_of(on_branch(""))


@pytest.mark.mariadb_only("identifies a server by its host name")
def test_a_clone_with_the_same_host_name_is_a_copy(transactional_db):
    def loaded(key: bytes) -> Fingerprint:
        cursor.execute("CREATE TABLE marked (id int)")
        try:
            return take_fingerprint(default_connection, "marked", [key])
        finally:
            cursor.execute("DROP TABLE marked")

    with default_connection.cursor() as cursor:
        stored = loaded(b"key")
        cursor.execute("SELECT CONCAT_WS(' ', @@hostname, @@port, @@server_id)")
        of_release = replace(stored, servers=list(cursor.fetchone()))

        assert not loaded(b"new key").is_copy_of(of_release)
        # The server reports whole seconds.
        eventually(lambda: loaded(b"staging's key").is_copy_of(stored.added_to(of_release)), 10)
