"""The outbox relay when its credentials file is replaced."""

from pathlib import Path

import pytest

from orbit_sdk import OrbitClient, Unauthenticated
from orbit_sdk.contrib.django.relay import Relay
from tests.sdk.fake_api import OTHER, FakeApi
from tests.support.sdk.credentials import write_file
from tests.support.sdk.outbox_entries import states, write

pytestmark = pytest.mark.django_db


def test_the_relay_continues_with_a_rotated_token(api: FakeApi, tmp_path: Path) -> None:
    write("k")
    api.failure(401, "UNAUTHENTICATED")
    api.success({"answers": [{"status": "DONE", "task_id": OTHER}]})

    with OrbitClient.from_credentials_file(write_file(tmp_path), url=api.url) as client:
        write_file(tmp_path, token="new")
        Relay(client).run_once()

    assert (states(), api.seen[-1].headers["authorization"]) == ({"k": "SENT"}, "Bearer new")


def test_entries_stay_pending_if_the_new_file_is_of_another_namespace(api: FakeApi, tmp_path: Path) -> None:
    write("k")
    api.failure(401, "UNAUTHENTICATED")

    with OrbitClient.from_credentials_file(write_file(tmp_path), url=api.url) as client:
        write_file(tmp_path, token="new", namespace_id=OTHER)
        with pytest.raises(Unauthenticated):
            Relay(client).run_once()

    assert (states(), len(api.seen)) == ({"k": "PENDING"}, 1)
