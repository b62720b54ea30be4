"""Builds the parts of an AsyncAPI 3.1 document that the worker and storage node protocols share."""

from collections.abc import Iterable
from typing import Final

from tasks_app.wire.json_schema import Schema

SECURITY: Final = [{"$ref": "#/components/securitySchemes/bearer"}]


def document(info: Schema, *, channels: Schema, operations: Schema, credential: str, **components: Schema) -> Schema:
    bearer = {"type": "http", "scheme": "bearer", "description": credential}
    return {
        "asyncapi": "3.1.0",
        "info": info,
        "defaultContentType": "application/json",
        "channels": channels,
        "operations": operations,
        "components": {**components, "securitySchemes": {"bearer": bearer}},
    }


def channel(address: str, description: str, names: Iterable[str], headers: Schema) -> Schema:
    return {
        "address": address,
        "description": description,
        "messages": {name: {"$ref": f"#/components/messages/{name}"} for name in names},
        "bindings": {"ws": {"method": "GET", "headers": headers}},
    }


def on(channel: str, *names: str) -> Schema:
    """Returns the members of an operation that name its channel and its messages."""
    return {
        "channel": {"$ref": f"#/channels/{channel}"},
        "messages": [{"$ref": f"#/channels/{channel}/messages/{name}"} for name in names],
    }


def correlation_id(member: str, description: str) -> Schema:
    return {"description": description, "location": f"$message.payload#/{member}"}
