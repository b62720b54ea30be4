"""Under NODE, a subscription reaches the node and uses the token that the client's requests do."""

import asyncio
import socket
from contextlib import closing

import pytest
from django.db.models.functions import Now

from orbit_sdk import AsyncOrbitClient, OrbitClient, SubmitTask
from orbit_sdk.contrib.django.server.models import NodeAddress
from orbit_sdk.contrib.django.server.options import NodeOptions
from orbit_sdk.contrib.django.sharing.destinations import main_backend
from tests.support.server import free_port

pytestmark = pytest.mark.django_db(transaction=True)


def first_event(client):
    with client, closing(client.subscribe_events()) as events:
        return next(events)


async def first_async_event():
    async with AsyncOrbitClient.from_env() as client:
        return await anext(client.subscribe_events())


SUBSCRIBERS = {
    "backend": lambda: first_event(main_backend().client),
    "from_env": lambda: first_event(OrbitClient.from_env()),
    "async": lambda: asyncio.run(first_async_event()),
}


@pytest.mark.parametrize("subscriber", SUBSCRIBERS)
@pytest.mark.parametrize("has_new_key", [False, True])
def test_it_finds_the_running_node(orbit_server, settings, monkeypatch, subscriber, has_new_key):
    settings.SECRET_KEY = "a key for this test, with more than 32 characters"
    options = {"NODE": {"BIND": f"127.0.0.1:{free_port()}"}}  # The node has taken another port.
    settings.TASKS = {"default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "OPTIONS": options}}
    for name in ("ORBIT_URL", "ORBIT_TOKEN", "ORBIT_CREDENTIALS_FILE"):
        monkeypatch.delenv(name, raising=False)
    token = orbit_server.aged.token
    tokens = [token[:-4] + "aaaa", token] if has_new_key else [token]  # No node has registered a new key's token.
    monkeypatch.setattr(NodeOptions, "tokens", property(lambda node: tokens))
    monkeypatch.setattr("orbit_sdk.client.repeating.OUTAGE_SECONDS_MAX", 0)  # The first connection must succeed.
    for url in (orbit_server.url, f"http://127.0.0.1:{free_port()}"):  # A killed node stays listed for a while.
        NodeAddress.objects.create(namespace="django/production", machine=socket.gethostname(), url=url, seen_at=Now())
    with OrbitClient.from_credentials_file(orbit_server.aged.path, url=orbit_server.url) as direct:
        queue = direct.create_queue(f"subscribed-{subscriber.replace('_', '-')}-{int(has_new_key)}")
        direct.submit_task(queue.name, SubmitTask(queue.name, "h", None))

    assert SUBSCRIBERS[subscriber]().task_id
