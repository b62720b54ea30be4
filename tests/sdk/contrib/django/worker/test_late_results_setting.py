"""The setting that turns late results off reaches the worker's `hello`."""

import pytest

from orbit_sdk import App, Config, ConfigError, Credentials, OrbitClient, Worker
from orbit_sdk.contrib.django import OrbitBackend
from orbit_sdk.contrib.django.worker.serving import ProjectService
from tests.sdk.fake_node import QUEUE, running_node
from tests.support.sdk.backend import BACKEND


def charge(*args):
    return "R-77"


@pytest.mark.parametrize("is_on", [True, False])
def test_workers_of_an_app_and_of_a_backend_announce_it(is_on, settings, monkeypatch):
    monkeypatch.setattr(OrbitBackend, "known_tasks", {})
    with running_node() as node:
        credentials = Credentials(node.url, "orbit_test_token", queues={"default": QUEUE})
        with OrbitClient.from_credentials(credentials) as client:
            settings.TASKS = {"default": {"BACKEND": BACKEND, "OPTIONS": {"CLIENT": client, "LATE_RESULTS": is_on}}}
            app = App(Config(late_results=is_on), client=client)
            app.task(charge)
            service = ProjectService("default", warn=lambda message: None)
            with service.client:
                of_command = service.create_worker([])
            for worker in (app.worker(), of_command):
                worker.background.clear()  # The scripted node has no HTTP API.
                worker.handler("charge")(charge)
                with worker:
                    node.wait(lambda worker=worker: worker.connected)

    assert [hello.late_results for hello in node.hellos] == [is_on] * 2


def test_text_is_not_taken_for_true():
    backend = OrbitBackend("default", {"OPTIONS": {"LATE_RESULTS": "false"}})

    assert any("LATE_RESULTS must be True or False" in message.msg for message in backend.check())
    with pytest.raises(ConfigError, match=r"Config\.late_results must be True or False"):
        App(Config(late_results="false"))
    with pytest.raises(ConfigError, match="late_results must be True or False"):
        Worker("http://orbit.invalid", "token", queues=[QUEUE], late_results="false")
