"""An `App` that is connected to a real node."""

import secrets
from collections.abc import Iterator

import pytest

from orbit_sdk import App, Config, Credentials, OrbitClient, QueueConfig
from tests.support.fixtures import RunningOrbit

SECONDS = 60.0


@pytest.fixture
def app(orbit_server: RunningOrbit) -> Iterator[App]:
    suffix = secrets.token_hex(4)
    credentials = Credentials.from_file(orbit_server.strict.path, url=orbit_server.url)
    app = App(
        Config(
            credentials=credentials,
            queues={f"email-{suffix}": QueueConfig(weight=3), f"bulk-{suffix}": QueueConfig(default_priority=-4)},
            default_queue=f"bulk-{suffix}",
            concurrency=1,
        ),
        client=OrbitClient.from_credentials(credentials),
    )
    yield app
    app.close()
