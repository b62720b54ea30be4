"""The SDK's operation verbs against a real node with a real upstream: the client and the asynchronous one."""

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

import pytest

from orbit_sdk import AlreadyExists, AsyncOrbitClient, FailedPrecondition, NotFound, OrbitClient, RevisionConflict
from orbit_sdk.errors import InvalidRequest, UpstreamFailed
from tests.lifecycle_app.world import World

pytestmark = pytest.mark.slow


class Blocking:
    """The asynchronous client, called like the other one."""

    def __init__(self, url: str, token: str) -> None:
        self._runner, self._client = asyncio.Runner(), AsyncOrbitClient(url, token)

    def __getattr__(self, verb: str) -> Callable[..., Any]:
        return lambda *arguments: self._runner.run(getattr(self._client, verb)(*arguments))

    def list_operations(self, **filters: Any) -> list[Any]:
        async def gather() -> list[Any]:
            return [operation async for operation in self._client.list_operations(**filters)]

        return self._runner.run(gather())

    def close(self) -> None:
        with self._runner:
            self._runner.run(self._client.close())


@pytest.fixture(params=[OrbitClient, Blocking])
def sdk(request: pytest.FixtureRequest, serving: World) -> Iterator[Any]:
    with contextlib.closing(request.param(serving.url, serving.credentials.token)) as client:
        yield client


def gids(sdk: Any, **filters: Any) -> list[int]:
    return [operation.gid for operation in sdk.list_operations(page_size=2, **filters)]


class TestVerbs:
    def test_a_row_from_before_is_read_listed_and_deleted(self, world: World, sdk: OrbitClient):
        world.old_row(7)
        node = world.storage_node()
        old = sdk.get_operation(7)
        assert (old.operation_id, old.state, old.status, old.legacy, old.name) == (
            None,
            "SUBMITTED",
            "COMPLETE",
            True,
            "old",
        )
        with pytest.raises(AlreadyExists):
            sdk.create_operation(7, "again", "ana")
        made = sdk.create_operation(8, "gallery", "bob")
        assert gids(sdk) == [8, 7]
        assert gids(sdk, requester="ana") == [7]
        deleting = sdk.delete_operation(7)
        assert deleting.operation_id is not None and deleting.state == "DELETE_PENDING"
        assert node.command(7, "DELETE") == deleting.delete_operation_id
        assert made.operation_id == sdk.get_operation(8).operation_id

    @pytest.mark.smoke
    def test_every_action_on_a_generation(self, world: World, sdk: OrbitClient):
        node = world.storage_node()
        first = sdk.create_operation(1, "图库", "ana")
        assert (first.state, first.status_text["zh"], first.progress) == ("SUBMITTED", "已提交", 0)
        node.command(1)
        node.ack(node.report({"gid": 1, "status": 1, "progress": 40}))
        shown = sdk.get_operation(1)
        assert (shown.status, shown.progress, shown.storage_node, shown.last_revision) == (
            "DOWNLOADING",
            40,
            "node-1",
            1,
        )

        world.upstream.will("submit", 2, "drop_after_effect")
        unknown = sdk.create_operation(2, "n", "ana")
        assert unknown.state == "UNKNOWN" and unknown.evidence[0]["kind"] == "SUBMIT"
        with pytest.raises(FailedPrecondition):
            sdk.delete_operation(2)
        with pytest.raises(RevisionConflict):
            sdk.reconcile_operation(2, first.operation_id, "UNKNOWN", "SUBMITTED", "another's id")
        looked_up = sdk.reconcile_operation(2, unknown.operation_id, "UNKNOWN", "LOOKUP", "ask")
        assert looked_up.lookup["found"] is True
        settled = sdk.reconcile_operation(2, unknown.operation_id, "UNKNOWN", "SUBMITTED", "it is there")
        assert settled.operation.state == "SUBMITTED"

        world.upstream.will("submit", 3, "drop_before_effect")
        lost = sdk.create_operation(3, "n", "ana")
        forgotten = sdk.reconcile_operation(3, lost.operation_id, "UNKNOWN", "NOT_SUBMITTED", "it is not there")
        assert forgotten.operation is None
        with pytest.raises(NotFound):
            sdk.get_operation(3)

        world.upstream.will("prepare", 4, "refuse")
        with pytest.raises(UpstreamFailed):
            sdk.create_operation(4, "n", "ana")

        sdk.add_favorite(1, "喜/1")
        sdk.remove_favorite(1, "喜/1")
        deleting = sdk.delete_operation(1)
        node.command(1, "DELETE")
        node.ack(node.report({"gid": 1, "deleted": True}))
        tombstone = sdk.get_operation(1)
        assert (tombstone.state, tombstone.name) == ("DELETED", None)
        assert tombstone.delete_operation_id == deleting.delete_operation_id
        assert gids(sdk, state="SUBMITTED") == [2]
        world.assert_sound()


@pytest.mark.parametrize("requester", ["..", ".", "a/../.."])
@pytest.mark.parametrize("method", [OrbitClient.add_favorite, OrbitClient.remove_favorite])
def test_a_requester_cannot_turn_a_favorite_into_a_request_for_the_operation(method, requester):
    with OrbitClient("http://127.0.0.1:1", "token") as sdk, mock.patch.object(OrbitClient, "call") as call:
        with pytest.raises(InvalidRequest, match="requester"):
            method(sdk, 1, requester)
        call.assert_not_called()
