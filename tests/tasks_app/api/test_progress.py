"""Reading a task returns its latest progress."""

import pytest

from tests.tasks_app import factories as f
from tests.tasks_app.api.callers import Caller


@pytest.mark.smoke
def test_a_task_shows_the_latest_progress_once_there_is_one(caller: Caller) -> None:
    offer = f.running(caller.tenant)
    path = f"/v1/tasks/{f.id_of(offer)}"
    assert "progress" not in caller.get(path).expect(200).data["task"]

    f.renew(offer, percent=0, message="starting")
    assert caller.get(path).data["task"]["progress"] == {"percent": 0, "message": "starting"}

    f.renew(offer, percent=90)
    f.finish(offer)
    assert caller.get(path).data["task"]["progress"] == {"percent": 90}
