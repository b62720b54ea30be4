"""Clients, workers and commands name the mistake in a server's URL."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from orbit_sdk import AsyncOrbitClient, OrbitClient, OrbitError, Worker
from orbit_sdk.cli.root import run
from tests.sdk.fake_api import QUEUE, TASK, Reply, a_task
from tests.support.waiting import eventually

pytestmark = pytest.mark.processes


@pytest.fixture
def assert_explained(no_orbit, monkeypatch, capsys, caplog):
    async def read(url):
        async with AsyncOrbitClient(url, "token") as client:
            await client.get_task(TASK)

    def check(url, cause):
        with OrbitClient(url, "token") as client, pytest.raises(OrbitError, match=cause):
            client.submit_task("key", a_task(QUEUE))
        with pytest.raises(OrbitError, match=cause):
            asyncio.run(read(url))

        monkeypatch.setenv("ORBIT_URL", url)
        monkeypatch.setenv("ORBIT_TOKEN", "token")
        for arguments in (["doctor"], ["task", "show", TASK]):
            assert run(arguments) != 0
            output = "".join(capsys.readouterr())
            assert cause in output and "secret" not in output

        worker = Worker.from_credentials(client.credentials, queues=[QUEUE])
        worker.handler("nothing")(lambda ctx, payload: None)
        with ThreadPoolExecutor(1) as thread:
            thread.submit(worker.run, quiet=True, signals=False)
            try:
                eventually(lambda: "cannot connect" in caplog.text)
            finally:
                worker.stop()
        assert cause in caplog.text

    return check


@pytest.mark.parametrize(("path", "cause"), [("/admin/", "that of the admin site"), ("/v1", "ends with /v1")])
def test_a_url_with_too_long_a_path(node, assert_explained, path, cause):
    assert_explained(node.url + path, cause)


@pytest.mark.parametrize(
    ("location", "cause"),
    [
        ("https://{host}/orbit/x", "redirects to HTTPS; use https://{host}/orbit as"),
        ("/login/?next=secret", "redirects to the login page http://{host}/login/"),
        ("http://user:secret@{host}/moved?secret", "redirects to http://{host}/moved;"),
    ],
)
def test_a_url_that_redirects(api, assert_explained, location, cause):
    host = api.url.removeprefix("http://")
    api.always = lambda seen: Reply(301, b"", {"Location": location.format(host=host)})

    assert_explained(f"{api.url}/orbit", cause.format(host=host))


def test_the_url_of_another_site(api, assert_explained):
    api.always = lambda seen: Reply(200, b"<h1>Shop</h1>", {"Content-Type": "text/html"})

    assert_explained(api.url, "leads to a web page")
