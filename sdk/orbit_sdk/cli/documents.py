"""Reads tasks, batches and plans from JSON files. Invalid input is a usage error (`BadParameter`).

The files hold the API's own objects, except that a task may name its queue instead of giving the ID. A task together
with its key, `{"idempotency_key": …, "task": …}`, is called an *item*.

A payload's numbers must be sent exactly as they were written, so most documents are parsed twice. The *plain* form has
Python's numbers, and is validated. The *literal* form keeps numbers as text, and supplies the payload.
"""

import sys
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Any, cast

from typer import BadParameter

from orbit_sdk.cli.invocation import invocation
from orbit_sdk.encoding.jsoncodec import InvalidJson, Numbers, parse_document, split_lines
from orbit_sdk.encoding.typed_json import TypeMismatch, read
from orbit_sdk.models.batches import BatchItem
from orbit_sdk.models.tasks import SubmitTask

_ITEM_MEMBERS = {"idempotency_key", "task"}


def parse_json(data: bytes | str, what: str, *, numbers: Numbers = Numbers.LITERAL, first_line: int = 1) -> Any:
    try:
        return parse_document(data, numbers=numbers, first_line=first_line)
    except InvalidJson as error:
        raise BadParameter(f"{what}: {error}") from None


def read_task_file(path: Path, key: str | None) -> tuple[str, SubmitTask]:
    plain, literal = _parse_twice(_read_bytes(path), _name(path))
    _check_object(plain, _name(path))
    if plain.keys() & _ITEM_MEMBERS:
        item = _item(plain, literal, f"{_name(path)}: ")
        if key is not None and key != item.key:
            raise BadParameter(f"{_name(path)} has the key {item.key!r}, which differs from --key")
        return item.key, item.task
    if key is None:
        raise BadParameter('an idempotency key is required: pass --key, or a file {"idempotency_key": …, "task": …}')
    return key, _task(plain, literal, f"{_name(path)}: task")


def read_batch_file(path: Path) -> list[BatchItem]:
    data, name = _read_bytes(path), _name(path)
    lines = [(number, line) for number, line in enumerate(split_lines(data), 1) if line.strip()]
    if lines:
        _, first_line = lines[0]
        if _is_item(first_line):
            return [_item_on_line(line, number, name) for number, line in lines]
    return _items_in_document(data, name)


def _item_on_line(line: bytes, number: int, file_name: str) -> BatchItem:
    place = f"{file_name}, line {number}"
    plain, literal = _parse_twice(line, place, first_line=number)
    return _item(plain, literal, f"{place}: ")


def _items_in_document(data: bytes, name: str) -> list[BatchItem]:
    plain, literal = _parse_twice(data, name)
    if isinstance(plain, dict):
        if plain.keys() & _ITEM_MEMBERS:  # PowerShell's ConvertTo-Json writes a list of one item as that item
            return [_item(plain, literal, f"{name}: ")]
        if plain.keys() != {"items"}:
            raise BadParameter(f'{name} must be {{"items": […]}}, a list of items, or one item on each line')
        plain, literal = plain["items"], literal["items"]
    if not isinstance(plain, list):
        raise BadParameter(f"{name}: items must be a list")
    return [_item(item, literal[index], f"{name}: items[{index}].") for index, item in enumerate(plain)]


def read_plan_file(path: Path) -> Any:
    """The plan's task may name its queue and leave out its versions, as for `orbit submit`."""
    plain, literal = _parse_twice(_read_bytes(path), _name(path))
    _check_object(plain, _name(path))
    definition = _with_upper_case(literal, "misfire", "overlap")
    if isinstance(definition.get("task"), dict):
        queue = _queue(plain["task"], f"{_name(path)}: task")
        task = {"handler_version": "v1", "payload_version": "v1", **definition["task"]}
        task.pop("queue", None)
        task["queue_id"] = invocation.credentials.queue_id(queue, place="definition.task.queue")
        if "retry" in task:
            task["retry"] = _with_upper_case(task["retry"], "mode")
        definition["task"] = task
    return definition


def _name(path: Path) -> str:
    return "standard input" if str(path) == "-" else str(path)


def _read_bytes(path: Path) -> bytes:
    try:
        return sys.stdin.buffer.read() if str(path) == "-" else path.read_bytes()
    except OSError as error:
        raise BadParameter(f"{_name(path)}: {error.strerror}") from None


def _parse_twice(data: bytes, what: str, first_line: int = 1) -> tuple[Any, Any]:
    plain = parse_json(data, what, numbers=Numbers.EXACT, first_line=first_line)
    return plain, parse_json(data, what)


def _is_item(line: bytes) -> bool:
    """Whether the line is a complete batch item, rather than the start of a longer document."""
    with suppress(InvalidJson):
        value = parse_document(line)
        return isinstance(value, dict) and bool(value.keys() & _ITEM_MEMBERS)
    return False


def _item(plain: Any, literal: Any, prefix: str) -> BatchItem:
    place = prefix.rstrip(".: ")
    _check_object(plain, place)
    if plain.keys() != _ITEM_MEMBERS:
        raise BadParameter(f"{place} must have idempotency_key and task, and nothing else")
    # An integer, such as an order number, is accepted too, because it converts to a string unambiguously.
    if type(plain["idempotency_key"]) not in (str, int):
        raise BadParameter(f"{prefix}idempotency_key must be a string")
    return BatchItem(str(literal["idempotency_key"]), _task(plain["task"], literal["task"], f"{prefix}task"))


def _task(plain: Any, literal: Any, place: str) -> SubmitTask:
    _check_object(plain, place)
    members = {**plain, "queue": _queue(plain, place)}
    members.pop("queue_id", None)
    if "payload" in literal:
        members["payload"] = literal["payload"]
    if "retry" in members:
        members["retry"] = _with_upper_case(members["retry"], "mode")
    if isinstance(members.get("available_at"), str):
        with suppress(ValueError):  # `read` refuses such text, and shows the form that it expects.
            members["available_at"] = datetime.fromisoformat(members["available_at"]).isoformat()
    try:
        return cast(SubmitTask, read(SubmitTask, members, place))
    except TypeMismatch as error:
        raise BadParameter(str(error)) from None


def _queue(task: dict[str, Any], place: str) -> str:
    if ("queue" in task) == ("queue_id" in task):
        raise BadParameter(f"{place}: set exactly one of queue (a name) and queue_id")
    member = "queue" if "queue" in task else "queue_id"
    queue = task[member]
    if not isinstance(queue, str):
        raise BadParameter(f"{place}.{member} must be a string")
    return queue


def _with_upper_case(members: Any, *names: str) -> Any:
    if not isinstance(members, dict):
        return members
    # The exact type is compared, because a literal number is an instance of a subclass of str, and must stay a number.
    return members | {name: members[name].strip().upper() for name in names if type(members.get(name)) is str}


def _check_object(value: Any, place: str) -> None:
    if not isinstance(value, dict):
        raise BadParameter(f"{place} must be a JSON object")
