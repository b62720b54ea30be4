"""A process that stops cleanly stores the throughput that it has counted since its last periodic store."""

import signal
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.databases import connect
from tests.support.fixtures import Site
from tests.support.programs import program_source
from tests.support.python import PythonProcess
from tests.support.server import ROOT, orbit_environ
from tests.support.waiting import eventually

# No periodic store happens during the test, and the last one may take as long as a busy machine needs.
PROGRAM = """
import os, signal, sys, time, django
os.environ["DJANGO_SETTINGS_MODULE"] = "orbit_project.settings"
django.setup()
from django.core.management import call_command
from orbit_project.serving import maintenance
from tasks_app.domain.reports import throughput
from tasks_app.observability import tallies
from tasks_app.states import EventType

throughput.STORE_SECONDS = maintenance.COUNTING_STOP_SECONDS = 3600
tallies.count(EventType.ACCEPTED, "1" * 32, 1)
{statements}
"""
WSGI_SERVER = program_source(__file__, "counts_at_shutdown_wsgi_server")
SERVERS = {
    "orbit_serve": "call_command('orbit_serve', '--bind=127.0.0.1:0')",
    "orbit_maintain": "call_command('orbit_maintain')",
    "wsgi": WSGI_SERVER,
}


@pytest.mark.slow
@pytest.mark.parametrize("server", SERVERS)
def test_counts_are_stored_at_a_clean_shutdown(fresh_site: Site, tmp_path: Path, server: str) -> None:
    out, log = tmp_path / "out", tmp_path / "log"
    out.touch()
    arguments = ["-c", PROGRAM.format(statements=SERVERS[server])]
    process = PythonProcess(arguments, env=orbit_environ(fresh_site.database_url), cwd=ROOT, stdout=out, stderr=log)
    try:
        eventually(out.read_text, 120, describe=log.read_text)
        process.send_signal(signal.SIGTERM)
        assert process.wait(120) == 0
    finally:
        process.kill()
    with closing(connect(fresh_site.database_url)) as connection:
        cursor = connection.cursor()
        cursor.execute("SELECT span_seconds, accepted FROM orbit_throughput")
        assert dict(cursor.fetchall()) == {60: 1, 600: 1, 3600: 1}
