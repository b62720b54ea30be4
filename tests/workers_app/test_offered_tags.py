"""The tags in an offer."""

import pytest

from tests.workers_app.nodes import Node, Worker


@pytest.mark.processes
def test_only_the_offer_of_a_tagged_task_has_tags(node: Node, worker: Worker) -> None:
    assert worker.claim(tags=["user:Zoë", "order:22"])["task"]["tags"] == ["user:Zoë", "order:22"]
    assert "tags" not in worker.claim()["task"]
