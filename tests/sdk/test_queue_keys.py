"""`set_queue_key()` with a server that can only replace all settings of a key."""

from orbit_sdk import OrbitClient
from tests.sdk.fake_api import FakeApi


def test_the_current_settings_are_sent_with_the_change(api: FakeApi, client: OrbitClient) -> None:
    settings = {"key": "a", "weight": 1, "max_running": 3, "start_rate": {"starts": 1, "per_ms": 5}, "paused": True}
    shown = {**settings, "ready": 0, "running": 0, "oldest_waiting_ms": None}
    api.failure(405, "METHOD_NOT_ALLOWED")
    api.page(shown)
    api.success({"key": {**shown, "weight": 2}})

    client.set_queue_key("reports", "a", weight=2)

    assert (api.seen[-1].method, api.seen[-1].json) == ("POST", {**settings, "weight": 2})
