"""`waiting_for` and `replay()` of a handle, on a server and in memory."""

from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from typing import Any

from orbit_sdk import App, Context, Fail, TaskState
from orbit_sdk.app.handles import FoundHandle
from tests.support.sdk.workflows import Place
from tests.support.sdk.workflows import place as place


def test_a_failed_workflow_is_replayed_once_and_waits_again(place: Place) -> None:
    failures = [Fail("BROKEN")]

    def order(ctx: Context, payload: Any) -> None:
        if failures:
            raise failures.pop()
        ctx.wait_for("approved", timeout=3600)

    handle = FoundHandle(App(client=place.orbit), place.submit(order))
    place.until(handle.id, TaskState.FAILED)

    with ThreadPoolExecutor(4) as clicks:
        replays = list(clicks.map(lambda _: handle.replay(), range(4)))

    (replay_id,) = {replay.id for replay in replays}
    place.until(replay_id, TaskState.SCHEDULED)
    wait = replays[0].waiting_for
    assert (wait.signals, wait.children, handle.waiting_for) == (("approved",), False, None)
    assert wait.until > datetime.now(UTC) + timedelta(minutes=50)
