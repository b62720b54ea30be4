"""Shortens the payload and the result of a flow that would exceed Orbit's size limits. `flows.py` has the usual form.

The short form stores what tasks have in common only once: `{"templates": [task, …], "short": part}`. Each task in
`part` is `[template's index, args, members]`, where the optional `members` differ from the template's.

The short result of a group is `{"$orbit.results_of": ids}`. `full_result` reads the results from those tasks.

Stored errors name `FlowTooLarge` by this module's path, so it cannot move.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from orbit_sdk.contract.gathers import packed, unpacked
from orbit_sdk.contract.limits import PAYLOAD_BYTES_MAX
from orbit_sdk.encoding.jsoncodec import InvalidJson, encode
from orbit_sdk.errors import InvalidRequest, OrbitError, PayloadTooLarge
from orbit_sdk.worker.workflows.publishing import ChildPublisher
lazy from orbit_sdk.client.blocking import OrbitClient

CHAIN_PARTS_MAX: Final = 1_000
GROUP_PARTS_MAX: Final = 10_000  # Their ids must fit into a short result.
_RESULTS_OF: Final = "$orbit.results_of"


class FlowTooLarge(PayloadTooLarge, InvalidRequest):
    """A flow exceeds a limit. Programs may catch the server's error or the outbox's, so this subclasses both."""

    def __init__(self, field: str, reason: str) -> None:
        InvalidRequest.__init__(self, field, reason)
        self.code, self.status, self.message = "PAYLOAD_TOO_LARGE", 413, str(self)
        self.details = ({"field": field, "reason": reason},)
        self.retry_after_ms = self.request_id = None


def is_larger(value: object, bytes_max: int) -> bool:
    # An invalid value gets its own error when it is sent.
    try:
        return len(encode(value)) > bytes_max
    except InvalidJson:
        return False


def shortened(payload: dict[str, Any]) -> dict[str, Any]:
    if not is_larger(payload, PAYLOAD_BYTES_MAX):
        return payload
    # By a task's handler and the names of its members: the template's index, and the template.
    templates: dict[tuple[str, ...], tuple[int, dict[str, Any]]] = {}

    def shorten(task: Mapping[str, Any]) -> list[Any]:
        shape = (task["handler"], *task)
        if shape not in templates:
            templates[shape] = len(templates), {**task, "args": [], "kwargs": {}}
        index, template = templates[shape]
        members = {name: value for name, value in task.items() if name != "args" and value != template[name]}
        return [index, task["args"], members] if members else [index, task["args"]]

    short = _with_tasks(payload["flow"], shorten)
    return {**payload, "flow": {"templates": [template for _, template in templates.values()], "short": short}}


def expanded(flow: Mapping[str, Any]) -> Any:
    def expand(task: Sequence[Any]) -> dict[str, Any]:
        index, args, *members = task
        return {**flow["templates"][index], "args": args, **dict(*members)}

    return _with_tasks(flow["short"], expand) if "short" in flow else flow


def _with_tasks(part: Any, convert: Callable[[Any], Any]) -> Any:
    is_task = isinstance(part, list) or "handler" in part
    if is_task:
        return convert(part)
    converted = {}
    for name, inner in part.items():
        if name == "then":
            converted[name] = _with_tasks(inner, convert)
        else:
            converted[name] = [_with_tasks(member, convert) for member in inner]
    return converted


def short_result(task_ids: Sequence[str]) -> dict[str, str]:
    return {_RESULTS_OF: packed(task_ids)}


def has_short_result(result: object) -> bool:
    if isinstance(result, list):
        return any(map(has_short_result, result))
    return isinstance(result, dict) and result.keys() == {_RESULTS_OF}


def full_result(result: Any, client: Callable[[], OrbitClient]) -> Any:
    if not has_short_result(result):
        return result
    if isinstance(result, dict):
        outcomes = ChildPublisher(client().credentials, client=client()).outcomes(unpacked(result[_RESULTS_OF]))
        if outcomes is None:
            raise OrbitError("the result of the flow refers to a part that has not ended")
        result = [outcome.result for outcome in outcomes]
    return [full_result(item, client) for item in result]
