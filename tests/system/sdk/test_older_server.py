"""The SDK tells the user to upgrade a server that is older than itself."""

from pathlib import Path

import pytest

from orbit_sdk import NotFound, OrbitClient, SubmitTask, Worker
from orbit_sdk.encoding.wire import get
from tests.releases.deployment import LATEST, deployed
from tests.support.waiting import eventually

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.database]


def test_the_last_release_is_told_to_upgrade_and_starts_no_task(tmp_path: Path, caplog: pytest.LogCaptureFixture):
    with (
        deployed(LATEST, tmp_path) as old,
        OrbitClient.from_credentials_file(old.credentials, url=old.node.url) as client,
    ):
        task_id = client.submit_task("key", SubmitTask("work", "h", None)).task_id
        worker = Worker.from_credentials(client.credentials, queues=["work"])
        worker.handler("h")(lambda ctx, payload: None)

        with worker:
            eventually(lambda: "upgrade the server" in caplog.text)

        assert client.get_task(task_id).attempts == 0
        with pytest.raises(NotFound, match="upgrade the server"):
            client.call(get("/v1/added-later", lambda answer: None))
