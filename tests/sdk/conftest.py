"""Fixtures of the SDK's tests."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from orbit_sdk import OrbitClient
from orbit_sdk.testing import InMemoryOrbit
from tests.sdk.fake_api import QUEUE, FakeApi, running_api


@pytest.fixture
def api() -> Iterator[FakeApi]:
    with running_api() as peer:
        yield peer


@pytest.fixture
def client(api: FakeApi) -> Iterator[OrbitClient]:
    with OrbitClient(api.url, "orbit_test_token", timeout=10, queues={"reports": QUEUE}) as orbit:
        yield orbit


@pytest.fixture
def orbit() -> InMemoryOrbit:
    return InMemoryOrbit(queues=["reports"])


@pytest.fixture
def no_orbit(monkeypatch: pytest.MonkeyPatch) -> None:
    """An environment that names no Orbit."""
    for name in ("ORBIT_URL", "ORBIT_TOKEN", "ORBIT_CREDENTIALS_FILE"):
        monkeypatch.delenv(name, raising=False)
