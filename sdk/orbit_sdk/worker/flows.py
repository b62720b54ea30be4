"""Implements the built-in handler `orbit.flow`, which runs a chain, a group or a chord as its children.

Its payload is `{"flow": part, "given": [...]}`. A part is a task (`{"handler", "handler_version", "queue", "args",
"kwargs", …}`), or `{"chain": [part, …]}`, `{"group": [part, …]}`, `{"chord": [part, …], "then": part}`. `given` are
arguments that come before those of the part: the result of what ran before it.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final

from orbit_sdk.models.tasks import RetryPolicy, SubmitTask
from orbit_sdk.worker.context import Context
from orbit_sdk.worker.handlers import Handler, RunIn
from orbit_sdk.worker.outcomes import Fail

FLOW_HANDLER: Final = "orbit.flow"
FLOW_VERSION: Final = "v1"


def run_flow(ctx: Context, payload: Any) -> Any:
    part, given = payload["flow"], payload.get("given", [])
    if "chain" in part:
        for following in part["chain"]:
            given = ctx.gather([_child(ctx, following, given)])
        return given[0] if given else None
    if "group" in part:
        return ctx.gather([_child(ctx, one, given) for one in part["group"]])
    if "chord" in part:
        results = ctx.gather([_child(ctx, one, given) for one in part["chord"]])
        return ctx.gather([_child(ctx, part["then"], [results])])[0]
    raise Fail("INVALID_PAYLOAD", "the flow must be a chain, a group or a chord")


def _child(ctx: Context, part: Mapping[str, Any], given: Sequence[Any]) -> SubmitTask:
    if "handler" not in part:
        return ctx.child(FLOW_HANDLER, {"flow": part, "given": given}, version=FLOW_VERSION, retry=RetryPolicy.safe())
    args = part["args"] if part.get("immutable") else [*given, *part["args"]]
    retry = part.get("retry")
    return ctx.child(
        part["handler"],
        {"args": args, "kwargs": part["kwargs"]},
        version=part["handler_version"],
        queue=part["queue"],
        priority=part.get("priority"),
        retry=None if retry is None else RetryPolicy(**retry),
    )


def built_in_handler(name: str, version: str) -> Handler | None:
    is_flow = (name, version) == (FLOW_HANDLER, FLOW_VERSION)
    return Handler(name, version, run_flow, RunIn.THREAD, None, steps=True) if is_flow else None
