"""A node on a server that requires TLS recovers from killed sessions and read-only periods, and `/readyz` agrees."""

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import MySQLdb
import pytest

from tests.support.api import Api
from tests.support.certificates import CertificateAuthority
from tests.support.mariadb import PrivateMariaDB, start_private_mariadb
from tests.support.server import ServerProcess, bootstrap, manage
from tests.support.waiting import eventually

pytestmark = [
    pytest.mark.slow,
    pytest.mark.processes,
    pytest.mark.mariadb_only("SQLite has neither sessions nor a read-only mode"),
]

SUBMITS = 12  # enough to meet the connections of several threads


@dataclass(frozen=True)
class Installation:
    server: PrivateMariaDB
    node: ServerProcess
    api: Api
    queue_id: str

    def execute(self, statement: str) -> list[Any]:
        with contextlib.closing(MySQLdb.connect(user="root", unix_socket=str(self.server.socket))) as connection:
            cursor = connection.cursor()
            cursor.execute(statement)
            return list(cursor.fetchall())

    def kill_sessions(self) -> None:
        self.execute("KILL CONNECTION USER orbit")

    def restart(self, *options: str) -> None:
        usual = self.server.arguments
        self.execute("SHUTDOWN")  # a read-only server cannot recover from a crash
        self.server.process.wait(60)
        self.server.arguments = [*(option for option in usual if not option.startswith("--init-file")), *options]
        self.server.restart()
        self.server.arguments = usual

    def submit_statuses(self) -> set[int]:
        return {self.api.submit(self.queue_id).status for _ in range(SUBMITS)}

    def assert_refusing(self) -> None:
        answer = self.api.get("/readyz?verbose").expect(503)
        assert any("the database refuses writes" in reason for reason in answer.json["reasons"]), answer.json
        assert self.submit_statuses() == {503}

    def assert_working(self) -> None:
        assert self.submit_statuses() == {201}
        assert self.node.readiness() == 200


@pytest.fixture(scope="module")
def installation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Installation]:
    certificate = CertificateAuthority(tmp_path_factory.mktemp("tls")).issue("127.0.0.1")
    options = (*certificate.mariadb_options, "--require-secure-transport=ON", "--log-bin", "--binlog-format=ROW")
    with start_private_mariadb(scratch=True, buffer_pool="32M", options=options) as server:
        url = f"{server.url}?ssl_ca={certificate.authority}"
        manage(url, "migrate", "--verbosity", "0")
        credentials = bootstrap(url, application="shop", namespace="main", more=("--queue", "work"))
        with ServerProcess(url) as node, Api(node.url, credentials.token) as api:
            made = Installation(server, node, api, credentials.queues["work"])
            made.execute("REVOKE SUPER, READ_ONLY ADMIN ON *.* FROM orbit@'127.0.0.1'")
            made.kill_sessions()
            eventually(lambda: node.readiness() == 200)
            yield made


def test_killed_sessions_fail_neither_submits_nor_readiness(installation: Installation):
    installation.assert_working()

    installation.kill_sessions()

    installation.assert_working()


@pytest.mark.parametrize(
    ("variable", "refusing", "usual"),
    [("read_only", "ON", "OFF"), ("tx_read_only", "ON", "OFF"), ("binlog_format", "STATEMENT", "ROW")],
)
def test_a_node_is_unready_while_writes_are_refused_and_then_recovers(
    installation: Installation, variable: str, refusing: str, usual: str
):
    installation.execute(f"SET GLOBAL {variable} = {refusing}")
    try:
        installation.kill_sessions()
        installation.assert_refusing()
    finally:
        installation.execute(f"SET GLOBAL {variable} = {usual}")

    installation.assert_working()


def test_an_old_session_does_not_hide_that_new_ones_are_read_only(installation: Installation):
    assert {installation.node.readiness() for _ in range(SUBMITS)} == {200}

    installation.execute("SET GLOBAL tx_read_only = ON")
    try:
        assert {installation.node.readiness() for _ in range(SUBMITS)} == {503}
    finally:
        installation.execute("SET GLOBAL tx_read_only = OFF")

    installation.assert_working()


def test_a_node_is_unready_while_innodb_is_read_only_and_then_recovers(installation: Installation):
    installation.restart("--innodb-read-only")
    try:
        installation.assert_refusing()
    finally:
        installation.restart()

    installation.assert_working()


def test_a_node_is_unready_while_commits_wait_for_a_replica_and_then_recovers(installation: Installation):
    installation.execute("SET GLOBAL rpl_semi_sync_master_timeout = 3600000, GLOBAL rpl_semi_sync_master_enabled = ON")
    try:
        eventually(lambda: "has not committed" in str(installation.api.get("/readyz").json), 120)
        assert installation.node.readiness() == 503
    finally:
        installation.server.process.kill()  # A shutdown would wait for the commits.
        installation.server.process.wait(60)
        installation.server.restart()

    eventually(lambda: installation.node.readiness() == 200, 120)
    installation.assert_working()
