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
from orbit_sdk.limits import PAYLOAD_BYTES_MAX, RESULT_BYTES_MAX
from orbit_sdk.models.tasks import RetryPolicy, SubmitTask
from orbit_sdk.worker.handling.context import Context
from orbit_sdk.worker.handling.handlers import Handler, RunIn
from orbit_sdk.worker.handling.large_flows import expanded, has_short_result, is_larger, short_result, shortened
from orbit_sdk.worker.outcomes import ChildFailed, Fail
from orbit_sdk.worker.workflows.step_codec import GatherRecord, gather_name

FLOW_HANDLER: Final = "orbit.flow"
FLOW_VERSION: Final = "v1"
_CANCEL_NOTICE_SECONDS: Final = 60.0


def run_flow(ctx: Context, payload: Any) -> Any:
    try:
        return _with_decimals_marked(ctx, _run(ctx, expanded(payload["flow"]), payload.get("given", [])))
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
        results = _run_stage(ctx, 1, part["group"], given)
        if is_larger(_with_decimals_marked(ctx, results), RESULT_BYTES_MAX):
            return short_result(GatherRecord.decode(ctx._require_steps().done[gather_name(1)]).task_ids)
        return results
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
    return ctx.gather([replace(one, expires_in_ms=_shortest(one.expires_in_ms, expires_in_ms)) for one in children])


def _shortest(*limits_ms: int | None) -> int | None:
    return min((limit for limit in limits_ms if limit is not None), default=None)


def _with_decimals_marked(ctx: Context, value: Any) -> Any:
    """A worker with `decimals=True` reads floats as Decimals too, so it cannot tell which to mark."""
    return value if ctx._require_steps()._numbers is Numbers.DECIMAL else marked(value)


def _child(ctx: Context, part: Mapping[str, Any], given: Sequence[Any]) -> SubmitTask:
    payload = _payload(ctx, part, given)
    if has_short_result(given) or is_larger(payload, PAYLOAD_BYTES_MAX):
        if receiver := _receiver(part):
            rule = f"with the previous results, the arguments of {receiver} exceed {PAYLOAD_BYTES_MAX} bytes"
            raise Fail("PAYLOAD_TOO_LARGE", f"{rule}: store the data and return its ID, or use ctx.gather()")
        payload = _payload(ctx, part, [])
    if "handler" not in part:
        return ctx.child(FLOW_HANDLER, payload, version=FLOW_VERSION, retry=RetryPolicy.safe())
    retry = part.get("retry")
    return ctx.child(
        part["handler"],
        payload,
        version=part["handler_version"],
        queue=part["queue"],
        priority=part.get("priority"),
        retry=None if retry is None else RetryPolicy(**retry),
        attempt_timeout_ms=part.get("attempt_timeout_ms"),
        expires_in_ms=part.get("expires_in_ms"),
        resource_key=part.get("resource_key"),
        fairness_key=part.get("fairness_key"),
    )


def _payload(ctx: Context, part: Mapping[str, Any], given: Sequence[Any]) -> Any:
    if "handler" not in part:
        return shortened(_with_decimals_marked(ctx, {"flow": part, "given": given}))
    args = part["args"] if part.get("immutable") else [*given, *part["args"]]
    args = [wrapped(unwrapped(value)) if is_wrapped(value) else value for value in args]  # a group's results as one
    return _with_decimals_marked(ctx, payload_of(args, part["kwargs"]))


def _receiver(part: Mapping[str, Any]) -> str | None:
    """The name of the first task in this part that receives the previous result, if any does."""
    if "handler" in part:
        return None if part.get("immutable") else str(part["handler"])
    if "chain" in part:
        return _receiver(part["chain"][0]) if part["chain"] else "an empty chain"
    return next(filter(None, map(_receiver, part["group"] if "group" in part else part["chord"])), None)


def built_in_handler(name: str, version: str) -> Handler | None:
    is_flow = (name, version) == (FLOW_HANDLER, FLOW_VERSION)
    return Handler(name, version, run_flow, RunIn.THREAD, None, steps=True) if is_flow else None
