"""Reads a worker's frame that is not valid as a whole, so that one task's data never harms another task.

An item with bad data, such as half a character or `NaN`, is replaced by a *stand-in* without it. What is still wrong
then is the worker's own fault, and ends the connection.
"""

import json
from collections.abc import Mapping
from typing import Any, Final, get_args

from msgspec import structs

from tasks_app.contract import worker_frames as frames
from tasks_app.contract.declarations import Fault, Message
from tasks_app.contract.decoding import Malformed, decode
from tasks_app.errors import InvalidArgument
from tasks_app.limits import JSON_DEPTH_MAX, MESSAGE_ITEMS_MAX
from tasks_app.wire.strict_json import JsonNode, parse_document, storable

_ITEM_LEVELS: Final = 3  # the frame, its items and the item
_ITEMS_WITH_DATA: Final[dict[str, Any]] = {
    "renew": frames.RenewItem,
    "log": frames.LogItem,
    "step": frames.StepItem,
    "finish": frames.FinishItem,
}
# All other members of an item come from its task.
_WORKERS_OWN: Final = {"seq", "attempt_id", "fencing_token", "next", "task_id", "inquiry_id", "finding"}
_REQUIRED_STAND_INS: Final = {"error": '{"code":"-","message":""}', "name": '"-"', "text": '""'}


def read_damaged(root: JsonNode) -> tuple[frames.WorkerMessage, dict[int, Fault]]:
    """Returns the message, and the faults of its stand-ins by index. Raises InvalidArgument or Malformed."""
    members = root.members() if root.kind == "object" else {}
    kind, items = _word(members.get("type")), members.get("items")
    text, faults = root.raw, {}
    if kind == "answer":
        text, fault = _repaired(root, frames.Answer, levels=1)
        faults = {0: fault} if fault else {}
    elif kind in _ITEMS_WITH_DATA and items is not None and items.kind == "array" and items.size <= MESSAGE_ITEMS_MAX:
        repairs = [_repaired(item, _ITEMS_WITH_DATA[kind], levels=_ITEM_LEVELS) for item in items.elements()]
        faults = {index: fault for index, (_, fault) in enumerate(repairs) if fault}
        text = _object(_texts(members) | {"items": f"[{','.join(item for item, _ in repairs)}]"})
    parse_document(text)
    return decode(text, frames.WorkerMessage), faults  # type: ignore[arg-type]


def _repaired(item: JsonNode, declaration: Any, *, levels: int) -> tuple[str, Fault | None]:
    """Returns the item's text if its data is sound, and otherwise its stand-in and the fault."""
    members = item.members() if item.kind == "object" else {}
    variants: tuple[type[Message], ...] = get_args(declaration) or (declaration,)
    variant = next((one for one in variants if _has_tag_of(one, members)), None)
    if variant is None or not members:
        return item.raw, None

    texts = _texts(members)
    if variant is frames.LogItem and (lines := _word(members.get("text"))):
        texts["text"] = json.dumps(storable(lines))  # A log is worth keeping with a character replaced.
    data_names = {field.encode_name for one in variants for field in structs.fields(one)} - _WORKERS_OWN
    fault = _first_fault(variant, texts, depth_max=JSON_DEPTH_MAX - levels)
    if fault is not None:
        texts = {name: text for name, text in texts.items() if name not in data_names}
        required = data_names.intersection(field.encode_name for field in structs.fields(variant) if field.required)
        texts |= {name: _REQUIRED_STAND_INS[name] for name in required}
    return _object(texts), fault


def _first_fault(variant: type[Message], texts: Mapping[str, str], *, depth_max: int) -> Fault | None:
    """Returns why these members are not this variant. A fault that is not in the data remains in the stand-in."""
    tagging = variant.__struct_config__
    for name, text in texts.items():
        if name != tagging.tag_field and name not in variant.__struct_encode_fields__:
            return Fault(name, f"is not allowed with {tagging.tag_field} {tagging.tag}")
        try:
            parse_document(text, depth_max=depth_max)
        except InvalidArgument as error:
            return Fault(str(error.details[0]["field"]), str(error.details[0]["reason"])).at(name)
    try:
        decode(_object(texts), variant)
    except Malformed as error:
        return error.faults[0]
    return None


def _has_tag_of(variant: type[Message], members: Mapping[str, JsonNode]) -> bool:
    tagging = variant.__struct_config__
    return tagging.tag_field is None or _word(members.get(tagging.tag_field)) == tagging.tag


def _word(node: JsonNode | None) -> str:
    return node.text if node is not None and node.kind == "string" else ""


def _texts(members: Mapping[str, JsonNode]) -> dict[str, str]:
    return {name: member.raw for name, member in members.items()}


def _object(texts: Mapping[str, str]) -> str:
    return "{" + ",".join(f"{json.dumps(name)}:{text}" for name, text in texts.items()) + "}"
