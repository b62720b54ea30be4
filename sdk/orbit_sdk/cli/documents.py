"""Reads JSON from options and files: the API's own objects, which may name a queue instead of giving its id.

Whatever is wrong with them is wrong usage (`BadParameter`).
"""

import sys
from pathlib import Path
from typing import Any, cast

from typer import BadParameter

from orbit_sdk.cli.session import session
from orbit_sdk.jsoncodec import InvalidJson, Numbers, decode
from orbit_sdk.models.batches import BatchItem
from orbit_sdk.models.tasks import SubmitTask
from orbit_sdk.typed_json import Misfit, read


def parse_json(text: str, what: str, *, numbers: Numbers = Numbers.LITERAL) -> Any:
    try:
        return decode(text, numbers=numbers)
    except InvalidJson as error:
        raise BadParameter(f"{what} {error}") from None


def _read(path: Path) -> tuple[Any, Any]:
    """A file (`-` is standard input) parsed twice: numbers as Python reads them, and as written (for the payload)."""
    try:
        text = (sys.stdin.buffer.read() if str(path) == "-" else path.read_bytes()).decode("utf-8")
    except OSError as error:
        raise BadParameter(f"{path}: {error.strerror}") from None
    except UnicodeDecodeError:
        raise BadParameter(f"{path} is not UTF-8") from None
    return parse_json(text, str(path), numbers=Numbers.EXACT), parse_json(text, str(path))


def read_task_file(path: Path, key: str | None) -> tuple[str, SubmitTask]:
    """A task object with `--key`, or `{"idempotency_key", "task"}`."""
    plain, literal = _read(path)
    _check_object(plain, str(path))
    if plain.keys() == {"idempotency_key", "task"}:
        if key is not None and key != plain["idempotency_key"]:
            raise BadParameter(f"{path} names the key {plain['idempotency_key']!r}, --key another one")
        return str(plain["idempotency_key"]), _task(plain["task"], literal["task"], f"{path}: task")
    if key is None:
        raise BadParameter('give --key, or a file {"idempotency_key": …, "task": …}: the identity is yours to keep')
    return key, _task(plain, literal, str(path))


def read_batch_file(path: Path) -> list[BatchItem]:
    """`{"items": [{"idempotency_key", "task"}]}`, or just the list."""
    plain, literal = _read(path)
    if isinstance(plain, dict):
        if plain.keys() != {"items"}:
            raise BadParameter(f'{path} must be {{"items": […]}}')
        plain, literal = plain["items"], literal["items"]
    if not isinstance(plain, list):
        raise BadParameter(f"{path}: items must be a list")
    items = []
    for index, item in enumerate(plain):
        place = f"{path}: items[{index}]"
        _check_object(item, place)
        if item.keys() != {"idempotency_key", "task"}:
            raise BadParameter(f"{place} must have idempotency_key and task, and nothing else")
        items.append(BatchItem(item["idempotency_key"], _task(item["task"], literal[index]["task"], f"{place}.task")))
    return items


def read_plan_file(path: Path) -> Any:
    """A plan's definition. Its task may be written as for `orbit submit`: the queue by name, versions left out."""
    _, definition = _read(path)
    _check_object(definition, str(path))
    if isinstance(definition.get("task"), dict):
        task = definition["task"] = {"handler_version": "v1", "payload_version": "v1", **definition["task"]}
        if "queue" in task:
            task["queue_id"] = session.credentials.queue_id(task.pop("queue"), place="definition.task.queue")
    return definition


def _task(plain: Any, literal: Any, place: str) -> SubmitTask:
    _check_object(plain, place)
    if ("queue" in plain) == ("queue_id" in plain):
        raise BadParameter(f"{place}: give queue (a name) or queue_id, one of them")
    members = {"queue" if name == "queue_id" else name: value for name, value in plain.items()}
    if "payload" in literal:
        members["payload"] = literal["payload"]
    try:
        return cast(SubmitTask, read(SubmitTask, members, place))
    except Misfit as error:
        raise BadParameter(str(error)) from None


def _check_object(value: Any, place: str) -> None:
    if not isinstance(value, dict):
        raise BadParameter(f"{place} must be a JSON object")
