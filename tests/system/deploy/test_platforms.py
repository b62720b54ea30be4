"""The server on a system that lacks Linux's own calls. The system is simulated by removing them from Python."""

import os
import socket
import sys
from pathlib import Path

import pytest
from django.core.management import CommandError, call_command

from orbit_project import command
from tests.support.fixtures import Site
from tests.support.ports import free_port
from tests.support.programs import program_source
from tests.support.server import ROOT, ServerProcess
from tests.support.waiting import eventually

WITHOUT_LINUX = program_source(__file__, "platforms_without_linux")


@pytest.mark.slow
def test_one_process_per_core_serves_http_and_storage_nodes_without_linux_calls(fresh_site: Site, tmp_path: Path):
    (tmp_path / "sitecustomize.py").write_text(WITHOUT_LINUX)
    node_port = free_port()
    server = ServerProcess(
        fresh_site.database_url,
        program=(
            "-c",
            f"import os, sys; os.execv(sys.executable, [sys.executable, {str(ROOT / 'manage.py')!r}, *sys.argv[1:]])",
        ),
        arguments=("--processes", "0"),
        PYTHONPATH=str(tmp_path),
        ORBIT_NODE_ADDR=f"127.0.0.1:{node_port}",
    )

    with server:
        eventually(lambda: server.log.read_text().count(" ready on http") == 2, 120, describe=server.log_tail)
        with socket.create_connection(("127.0.0.1", node_port), timeout=30) as storage_node:
            storage_node.sendall(b"\xff" * 64)
            eventually(lambda: "storage node connection ended" in server.log.read_text(), 30, describe=server.log_tail)

    assert "Traceback" not in server.log.read_text()
    assert server.stop() == 0


def test_one_process_per_core_is_refused_where_the_number_of_cores_is_unknown(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(os, "process_cpu_count", lambda: None)

    with pytest.raises(CommandError, match=r"--processes 0: .* specify the number of processes"):
        call_command("orbit_serve", "--processes", "0")


def test_the_server_refuses_to_run_on_windows(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(sys, "argv", ["manage.py", "version"])

    with monkeypatch.context() as patch, pytest.raises(SystemExit, match="does not run on Windows"):
        patch.setattr(sys, "platform", "win32")
        command.main()
