"""A worker tells a real node's refusal from a proxy's."""

import pytest

from orbit_sdk import Worker, WorkerRefused
from tests.support.fixtures import RunningOrbit


def test_an_invalid_token_ends_the_worker(node: RunningOrbit) -> None:
    worker = Worker(node.url, "orbit_invalid", queues=["1" * 32])
    worker.handler("h")(lambda ctx, payload: None)

    with pytest.raises(WorkerRefused, match="401"), worker:
        worker.join(60)
