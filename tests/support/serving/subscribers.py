"""Subscribers that read raw messages, and check each against the published schema."""

import json
from typing import Any

from jsonschema import Draft202012Validator
from websockets.sync.client import ClientConnection, connect

from orbit_project.event_protocol import EVENTS_PATH, events_asyncapi
from tests.support.server import ServerProcess

COMPONENTS = events_asyncapi()["components"]


def subscribe(server: ServerProcess, token: str, query: str = "", **options: Any) -> ClientConnection:
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    url = f"{server.websocket_url}{EVENTS_PATH}?{query}"
    return connect(url, additional_headers=headers, proxy=None, open_timeout=60, close_timeout=1, **options)


def receive(websocket: ClientConnection, kind: str = "task.event") -> dict[str, Any]:
    """Returns the data of the next message of that type."""
    while True:
        message = json.loads(websocket.recv(60))
        schema = COMPONENTS["messages"][message["type"]]["payload"]
        Draft202012Validator({**schema, "components": COMPONENTS}).validate(message)
        if message["type"] == kind:
            return message["data"]
