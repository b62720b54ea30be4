"""Django's error mail, its debug page and Sentry's events contain none of Orbit's secrets."""

import asyncio
import json
import os
import socket
import subprocess
import sys
from collections.abc import Iterator

import pytest
from django.views.debug import ExceptionReporter
from sentry_sdk.utils import event_from_exception

from orbit_sdk import AsyncOrbitClient, OrbitClient
from orbit_sdk.contrib.django.server.connection import create_client
from orbit_sdk.credentials import Credentials
from orbit_sdk.errors import ConfigError, ConnectionLost
from orbit_sdk.worker.connecting import open_websocket
from tests.support.programs import program_source

SECRET = "n0t-for-reports"
SETTINGS = program_source(__file__, "error_reports_settings")
FAILING_SITE = program_source(__file__, "error_reports_failing_site")


def test_the_error_mail_and_the_debug_page_hide_the_nodes_secrets(tmp_path):
    (tmp_path / "settings.py").write_text(SETTINGS)
    secrets = {"QUEUE_DATABASE": f"mysql://shop:{SECRET}@127.0.0.1/orbit", "ORBIT_NOTIFY_URL": f"http://a/{SECRET}"}
    environ = {**os.environ, **secrets, "DJANGO_SETTINGS_MODULE": "settings"}

    reports = subprocess.check_output([sys.executable, "-c", FAILING_SITE], cwd=tmp_path, env=environ, text=True)

    assert SECRET not in reports
    assert "'DATABASE_URL': <hidden>" in reports
    assert "DEBUG = True</code>" in reports


@pytest.fixture(params=["refusing", "silent"])
def url(request, monkeypatch) -> Iterator[str]:
    """The URL of a node that is down."""
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        if request.param == "silent":
            listener.listen()
        yield f"http://127.0.0.1:{listener.getsockname()[1]}"


def reports_of(error: BaseException) -> str:
    """The local variables that Sentry collects, before any scrubbing, and those on Django's debug page."""
    event, _ = event_from_exception(error)
    sentry = [frame for one in event["exception"]["values"] for frame in one.get("stacktrace", {}).get("frames", ())]
    django = ExceptionReporter(None, type(error), error, error.__traceback__).get_traceback_frames()
    assert any(frame.get("vars") for frame in sentry)
    return repr([frame.get("vars") for frame in sentry + django])


def test_a_failed_request_hides_the_projects_token(url):
    with create_client({"NODE": {"URL": url, "SECRET_KEY": SECRET}}) as client:
        client.timeout = 0.05
        with pytest.raises(ConnectionLost) as raised:
            client.get_task("a" * 32)

    reports = reports_of(raised.value)
    assert client.credentials.token not in reports


def test_a_failed_async_request_hides_the_token(url):
    async def request():
        async with AsyncOrbitClient(url, SECRET, timeout=0.05) as client:
            await client.get_task("a" * 32)

    with pytest.raises(ConnectionLost) as raised:
        asyncio.run(request())

    assert SECRET not in reports_of(raised.value)


def test_a_failed_worker_connection_hides_the_token(url):
    with pytest.raises((ConnectionRefusedError, TimeoutError)) as raised:
        asyncio.run(open_websocket(Credentials(url, SECRET), open_seconds=0.05, close_seconds=0.05))

    assert SECRET not in reports_of(raised.value)


def test_a_failed_request_keeps_the_traceback_of_the_callers_own_error(url):
    try:
        raise KeyError("own")
    except KeyError as error:
        own = error
        with OrbitClient(url, SECRET, timeout=0.05) as client, pytest.raises(ConnectionLost):
            client.get_task("a" * 32)

    assert own.__traceback__ is not None


@pytest.mark.parametrize("invalid_url", ["", "ftp://example.com"])
@pytest.mark.parametrize("file", [None, {}, {"queues": 1}])
def test_invalid_credentials_hide_the_token(monkeypatch, tmp_path, invalid_url, file):
    monkeypatch.setenv("ORBIT_URL", invalid_url)
    monkeypatch.setenv("ORBIT_TOKEN", SECRET)
    if file is not None:
        (tmp_path / "orbit.json").write_text(json.dumps({"token": SECRET, **file}))
        monkeypatch.setenv("ORBIT_CREDENTIALS_FILE", str(tmp_path / "orbit.json"))

    for create in (OrbitClient.from_env, lambda: create_client({})):
        with pytest.raises(ConfigError) as raised:
            create()
        assert SECRET not in reports_of(raised.value)
