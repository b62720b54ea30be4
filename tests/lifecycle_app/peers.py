"""The storage node of the tests, with words for what it waits for, and what it sends."""

import json
from typing import Any, Self

from tests.support.waiting import DEFAULT_TIMEOUT_SECONDS
from tools.lifecycle_fakes.storage_node import Event, FakeStorageNode, frame

HELLO = {"protocolVersion": 2, "features": ["reliable-task-v2"]}


class Peer(FakeStorageNode):
    def join(self) -> Self:
        """Connects, and waits for the site's hello."""
        after = len(self.events)
        self.connect()
        self.next("hello", after=after)
        return self

    def next(self, event: str, *, after: int = 0, seconds: float = DEFAULT_TIMEOUT_SECONDS, **members: Any) -> Event:
        """Waits for an event with these members."""
        wanted = {"event": event, **members}
        return self.wait_for(lambda one: wanted.items() <= one.items(), seconds=seconds, after=after)

    def command(self, gid: int, action: str = "DOWNLOAD", **more: Any) -> str:
        """Waits for a command; its operation id."""
        return str(self.next("command", gid=gid, action=action, **more)["operationId"])

    def ack(self, report_id: str) -> str:
        """Waits for an acknowledgement; its result."""
        return str(self.next("ack", reportId=report_id)["result"])

    def assert_served(self) -> None:
        assert self.ack(self.report({"gid": 99, "status": 1})) == "IGNORED"

    def seen(self, event: str) -> list[Event]:
        return [one for one in self.events if one["event"] == event]

    def acknowledged(self) -> set[str]:
        return {one["reportId"] for one in self.seen("ack")}


def greeting(name: str, token: str = "") -> bytes:
    return frame(0, {"name": name, "token": token}) + frame(10, HELLO)


def padded_report(report_id: str, length: int) -> bytes:
    """A frame with a report of exactly so many bytes; a member that nobody knows fills it."""
    report = {"reportId": report_id, "revision": 1, "galleryTasks": [{"gid": 99, "status": 1}], "filler": ""}
    return frame(12, {**report, "filler": "x" * (length - len(json.dumps(report)))})
