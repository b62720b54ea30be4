"""How often a worker reads the event feed for `on_settled`."""

import threading

import pytest

from orbit_sdk import App, SubmitTask
from orbit_sdk.app.settled import SettledAppTasks
from orbit_sdk.contrib.django.worker.settled import SettledTasks
from orbit_sdk.limits import PAGE_LIMIT_MAX
from orbit_sdk.tasks.settled import CAUGHT_UP_SECONDS
from orbit_sdk.testing import orbit_in_memory


class StopsAtThirdPause(threading.Event):
    def __init__(self) -> None:
        super().__init__()
        self.pauses: list[float | None] = []

    def wait(self, timeout: float | None = None) -> bool:
        self.pauses.append(timeout)
        return len(self.pauses) == 3


def app_with_a_follower() -> App:
    app = App()
    follower = app.task(name="settled")(lambda outcome: None)
    app.task(name="charge", on_settled=follower)(lambda: None)
    return app


@pytest.mark.django_db
@pytest.mark.parametrize("of_app", [False, True])
def test_a_backlog_is_read_in_full_pages_and_then_the_reader_pauses(of_app: bool) -> None:
    stopping = StopsAtThirdPause()
    with orbit_in_memory() as orbit:
        for number in range(PAGE_LIMIT_MAX + 1):
            orbit.submit_task(f"k{number}", SubmitTask("default", "other", None))

        (SettledAppTasks(app_with_a_follower()) if of_app else SettledTasks(orbit)).run(stopping)

    assert stopping.pauses == [0, 0, CAUGHT_UP_SECONDS]
