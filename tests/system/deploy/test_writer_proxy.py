"""Runs `haproxy-writer.cfg` in HAProxy. Every Galera server accepts writes, so the proxy must use only one."""

import shutil
import socket
import socketserver
import subprocess
import threading

import pytest

from tests.support.ports import free_port
from tests.support.waiting import eventually
from tests.system.deploy.guide import DEPLOY

HAPROXY = shutil.which("haproxy") or shutil.which("/usr/sbin/haproxy")
pytestmark = pytest.mark.skipif(HAPROXY is None, reason="needs haproxy")


class Greeting(socketserver.BaseRequestHandler):
    def handle(self):
        self.request.sendall(self.server.name.encode())
        self.request.recv(1)


class Server(socketserver.ThreadingTCPServer):
    """Stands in for a database server. It sends its name, and keeps the connection open."""

    daemon_threads = True

    def __init__(self, name):
        super().__init__(("127.0.0.1", 0), Greeting)
        self.name = name
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()

    def refuse_new_connections(self):
        self.shutdown()
        self.server_close()


class Cluster:
    """Three servers behind the proxy. A server fails its health check while a file with its name exists."""

    def __init__(self, folder):
        self.folder = folder
        self.log = folder / "haproxy.log"
        self.port = free_port()
        self.servers = {name: Server(name) for name in ("db-1", "db-2", "db-3")}

    def write_config(self):
        check = self.folder / "check.sh"
        check.write_text(f'#!/bin/sh\ntest ! -e "{self.folder}/$HAPROXY_SERVER_NAME"\n')
        check.chmod(0o755)
        config = (DEPLOY / "haproxy-writer.cfg").read_text()
        config = config.replace("/usr/local/bin/writer-check.sh", str(check))
        config = config.replace("bind :3306", f"bind 127.0.0.1:{self.port}").replace("inter 5s", "inter 1s")
        for name, server in self.servers.items():
            config = config.replace(f"{name}.internal:3306", f"127.0.0.1:{server.server_address[1]}")
        path = self.folder / "haproxy.cfg"
        path.write_text(config)
        return path

    def fail_check(self, name):
        (self.folder / name).touch()
        eventually(lambda: f"{name} is DOWN" in self.log.read_text(), describe=self.log.read_text)

    def pass_check(self, name):
        (self.folder / name).unlink()
        eventually(lambda: f"{name} is UP" in self.log.read_text(), describe=self.log.read_text)

    def connect(self):
        return socket.create_connection(("127.0.0.1", self.port), timeout=30)

    def writer(self):
        """The name of the server that a new connection reaches, or "" if the proxy closes it."""
        with self.connect() as connection:
            return connection.recv(4).decode()


@pytest.fixture
def cluster(tmp_path):
    """A cluster that has failed over to db-2, after which db-1 has come back."""
    cluster = Cluster(tmp_path)
    with cluster.log.open("w") as log:
        proxy = subprocess.Popen([HAPROXY, "-db", "-n", "50", "-f", cluster.write_config()], stderr=log)
    try:
        cluster.fail_check("db-1")
        assert cluster.writer() == "db-2"
        cluster.pass_check("db-1")
        yield cluster
    finally:
        proxy.kill()
        proxy.wait()
        for server in cluster.servers.values():
            server.refuse_new_connections()


def test_a_refused_connection_does_not_go_to_a_second_writer(cluster):
    cluster.servers["db-2"].refuse_new_connections()

    assert cluster.writer() == ""


def test_a_failed_check_closes_the_old_connections_and_moves_the_writer(cluster):
    with cluster.connect() as old:
        assert old.recv(4) == b"db-2"

        cluster.fail_check("db-2")

        assert old.recv(1) == b""
    assert cluster.writer() == "db-1"
