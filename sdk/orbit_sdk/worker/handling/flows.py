"""Implements the built-in handler `orbit.flow`, which runs a chain, a group or a chord as its children.

Its payload is `{"flow": part, "given": [...]}`. A part is a task (`{"handler", "handler_version", "queue", "args",
"kwargs", …}`), or `{"chain": [part, …]}`, `{"group": [part, …]}`, `{"chord": [part, …], "then": part}`. `given` holds
the result of the previous part, which is passed before the part's own arguments.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from orbit_sdk.encoding.jsoncodec import Numbers
from orbit_sdk.encoding.typed_marks import is_wrapped, payload_of, unwrapped, wrapped
from orbit_sdk.encoding.values import marked
from orbit_sdk.errors import BatchItemError, FailedPrecondition
from orbit_sdk.models.tasks import RetryPolicy, SubmitTask
from orbit_sdk.worker.handling.context import Context
from orbit_sdk.worker.handling.handlers import Handler, RunIn
from orbit_sdk.worker.outcomes import ChildFailed, Fail

FLOW_HANDLER: Final = "orbit.flow"
FLOW_VERSION: Final = "v1"
_CANCEL_NOTICE_SECONDS: Final = 60.0


def run_flow(ctx: Context, payload: Any) -> Any:
    try:
        return _with_decimals_marked(ctx, _run(ctx, payload["flow"], payload.get("given", [])))
    except ChildFailed as failure:
        part = next(outcome for outcome in failure.outcomes if not outcome.succeeded)
        if part.state != "FAILED" or not part.error:
            raise
        raise Fail(part.error["code"], part.error["message"], details={"part_task_id": part.task_id}) from failure
    except (BatchItemError, FailedPrecondition) as refusal:
        # Orbit refuses new parts of a flow that is being canceled, possibly before its cancel message arrives.
        if any(detail.get("reason") == "is being canceled" for detail in refusal.details):
            ctx.wait_cancelled(_CANCEL_NOTICE_SECONDS)
            ctx.raise_if_cancelled()
        raise


def _run(ctx: Context, part: Mapping[str, Any], given: Sequence[Any]) -> Any:
    if "chain" in part:
        for stage, following in enumerate(part["chain"], start=1):
            given = _run_stage(ctx, stage, [following], given)
        return given[0] if given else None
    if "group" in part:
        return _run_stage(ctx, 1, part["group"], given)
    if "chord" in part:
        results = _run_stage(ctx, 1, part["chord"], given)
        return _run_stage(ctx, 2, [part["then"]], [results])[0]
    raise Fail("INVALID_PAYLOAD", "the flow must be a chain, a group or a chord")


def _run_stage(ctx: Context, stage: int, parts: Sequence[Mapping[str, Any]], given: Sequence[Any]) -> Any:
    """Run parts in parallel, with the flow's deadline, and return their results."""
    ctx.raise_if_cancelled()
    expires_in_ms = None
    if (deadline := ctx.task.deadline_at) is not None:
        # Recorded, because a later attempt must submit the same content under the same keys.
        left = deadline - max(datetime.now(UTC), ctx.task.available_at)
        expires_in_ms = ctx.step(f"time left {stage}", max, 1, left // timedelta(milliseconds=1))
    children = [_child(ctx, part, given) for part in parts]
    for child in children:  # Results stay wrapped, for the next part or the flow's handle to restore.
        ctx._result_readers[child.handler, child.handler_version] = lambda result: result
    return ctx.gather(
        [
            replace(
                child,
                payload=_with_decimals_marked(ctx, child.payload),
                expires_in_ms=_shortest(child.expires_in_ms, expires_in_ms),
            )
            for child in children
        ]
    )


def _shortest(*limits_ms: int | None) -> int | None:
    return min((limit for limit in limits_ms if limit is not None), default=None)


def _with_decimals_marked(ctx: Context, value: Any) -> Any:
    """A worker with `decimals=True` reads floats as Decimals too, so it cannot tell which to mark."""
    return value if ctx._require_steps()._numbers is Numbers.DECIMAL else marked(value)


def _child(ctx: Context, part: Mapping[str, Any], given: Sequence[Any]) -> SubmitTask:
    if "handler" not in part:
        return ctx.child(FLOW_HANDLER, {"flow": part, "given": given}, version=FLOW_VERSION, retry=RetryPolicy.safe())
    args = part["args"] if part.get("immutable") else [*given, *part["args"]]
    args = [wrapped(unwrapped(value)) if is_wrapped(value) else value for value in args]  # a group's results as one
    retry = part.get("retry")
    return ctx.child(
        part["handler"],
        payload_of(args, part["kwargs"]),
        version=part["handler_version"],
        queue=part["queue"],
        priority=part.get("priority"),
        retry=None if retry is None else RetryPolicy(**retry),
        attempt_timeout_ms=part.get("attempt_timeout_ms"),
        expires_in_ms=part.get("expires_in_ms"),
        resource_key=part.get("resource_key"),
        fairness_key=part.get("fairness_key"),
    )


def built_in_handler(name: str, version: str) -> Handler | None:
    is_flow = (name, version) == (FLOW_HANDLER, FLOW_VERSION)
    return Handler(name, version, run_flow, RunIn.THREAD, None, steps=True) if is_flow else None
