"""Holds answers against the OpenAPI document: an undocumented status or shape is a failure wherever it is met."""

import functools
import json
import re
from typing import Any

from jsonschema import Draft202012Validator

from tasks_app.api.views.docs_views import full_document

Document = dict[str, Any]


@functools.cache
def document() -> Document:
    return full_document()


@functools.cache
def _paths() -> dict[str, re.Pattern[str]]:
    # A parameter ends where a verb begins: `/v1/tasks/{task_id}` is not the path of `/v1/tasks/…:cancel`.
    return {path: re.compile(re.sub(r"\\\{[^}]*\\\}", "[^/:]+", re.escape(path))) for path in document()["paths"]}


def assert_documented(method: str, path: str, status: int, body: bytes) -> None:
    """Fails if the document knows the operation and neither this status nor this shape of its answer."""
    methods = next((document()["paths"][name] for name, pattern in _paths().items() if pattern.fullmatch(path)), {})
    operation = methods.get("get" if method == "HEAD" else method.lower())
    if operation is None:
        return
    assert str(status) in operation["responses"], f"{method} {path} answered {status}, which is not documented"
    content = operation["responses"][str(status)].get("content")
    if method == "HEAD" or content is None:
        assert body == b""
        return
    validator = Draft202012Validator({**content["application/json"]["schema"], "components": document()["components"]})
    # Digits are not the matter here, and some answers have thousands of them.
    shown = json.loads(body, parse_int=lambda text: int(text[:18]), parse_float=float)
    faults = [f"{list(fault.path)}: {fault.message}" for fault in validator.iter_errors(shown)]
    assert not faults, f"{method} {path} {status} is not as documented: {faults[:3]}"
