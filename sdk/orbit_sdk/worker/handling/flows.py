"""Implements the built-in handler `orbit.flow`, which runs a chain, a group or a chord as its children.

Each *stage* gathers child tasks, and passes their results to the next. The payload is `{"flow": part, "given": [...]}`,
where a part is one of these:

    {"handler": …, "handler_version": …, "queue": …, "args": […], "kwargs": {…}}    a task
    {"chain": [part, …]}    {"group": [part, …]}    {"chord": [part, …], "then": part}

`given` has the previous stage's result. A task receives it before its own arguments, unless its part is `immutable`.

A payload or a group's result that would exceed Orbit's limits is stored in a *short* form (`large_flows.py`).
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from orbit_sdk.contract.limits import PAYLOAD_BYTES_MAX, RESULT_BYTES_MAX
from orbit_sdk.contract.record_names import gather_name
from orbit_sdk.encoding.jsoncodec import Numbers
from orbit_sdk.encoding.typed_marks import is_wrapped, payload_of, unwrapped, wrapped
from orbit_sdk.encoding.values import marked
from orbit_sdk.errors import BatchItemError, FailedPrecondition
from orbit_sdk.models.tasks import RetryPolicy, SubmitTask
from orbit_sdk.worker.handling.context import Context
from orbit_sdk.worker.handling.handlers import Handler, RunIn
from orbit_sdk.worker.handling.large_flows import expanded, has_short_result, is_larger, short_result, shortened
from orbit_sdk.worker.outcomes import ChildFailed, Fail
from orbit_sdk.worker.workflows.children import ChildOptions
from orbit_sdk.worker.workflows.step_codec import GatherRecord

FLOW_HANDLER: Final = "orbit.flow"
FLOW_VERSION: Final = "v1"
_PART_OPTIONS: Final = ChildOptions.__optional_keys__ - {"args", "kwargs"}
_CANCEL_NOTICE_SECONDS: Final = 60.0  # how long a flow whose parts were refused waits for its cancel message


def run_flow(ctx: Context, payload: Any) -> Any:
    try:
        flow = expanded(payload["flow"])
        result = _run(ctx, flow, payload.get("given", []))
        return _with_decimals_marked(ctx, result)
    except ChildFailed as failure:
        part = next(outcome for outcome in failure.outcomes if not outcome.succeeded)
        if part.state != "FAILED" or not part.error:  # It has no error to pass on, for example if it was canceled.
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
        for stage, link in enumerate(part["chain"], start=1):
            given = _run_stage(ctx, stage, [link], given)
        return given[0] if given else None
    if "group" in part:
        results = _run_stage(ctx, stage=1, parts=part["group"], given=given)
        if is_larger(_with_decimals_marked(ctx, results), RESULT_BYTES_MAX):
            # The results are too large, so the flow returns the IDs of the tasks that have them, from the gather's
            # record.
            record = GatherRecord.decode(ctx._require_steps().done[gather_name(1)])
            return short_result(record.task_ids)
        return results
    if "chord" in part:
        results = _run_stage(ctx, stage=1, parts=part["chord"], given=given)
        return _run_stage(ctx, stage=2, parts=[part["then"]], given=[results])[0]
    raise Fail("INVALID_PAYLOAD", "the flow must be a chain, a group or a chord")


def _run_stage(ctx: Context, stage: int, parts: Sequence[Mapping[str, Any]], given: Sequence[Any]) -> Any:
    ctx.raise_if_cancelled()
    expires_in_ms = None
    deadline = ctx.task.deadline_at
    if deadline is not None:
        # A later attempt must submit the same children, so the time left is recorded as a step. The step's function is
        # `max`, which makes it at least 1 ms.
        left = deadline - max(datetime.now(UTC), ctx.task.available_at)
        expires_in_ms = ctx.step(f"time left {stage}", max, 1, left // timedelta(milliseconds=1))
    children = [_child(ctx, part, given) for part in parts]
    # `gather` must not restore a result's Python types, because it is passed on as JSON.
    for child in children:
        ctx._result_readers[child.handler, child.handler_version] = lambda result: result
    children = [replace(child, expires_in_ms=_shortest(child.expires_in_ms, expires_in_ms)) for child in children]
    return ctx.gather(children)


def _shortest(*limits_ms: int | None) -> int | None:
    return min((limit for limit in limits_ms if limit is not None), default=None)


def _with_decimals_marked(ctx: Context, value: Any) -> Any:
    # `marked` makes Decimals survive JSON. A worker with `decimals=True` reads floats as Decimals too, so it cannot
    # tell which to mark.
    return value if ctx._require_steps()._numbers is Numbers.DECIMAL else marked(value)


def _child(ctx: Context, part: Mapping[str, Any], given: Sequence[Any]) -> SubmitTask:
    """Return a part's child task. Previous results that are too large are omitted, unless the part needs them."""
    payload = _payload(ctx, part, given)
    if has_short_result(given) or is_larger(payload, PAYLOAD_BYTES_MAX):
        receiver = _receiver(part)
        if receiver:
            rule = f"with the previous results, the arguments of {receiver} exceed {PAYLOAD_BYTES_MAX} bytes"
            raise Fail("PAYLOAD_TOO_LARGE", f"{rule}: store the data and return its ID, or use ctx.gather()")
        payload = _payload(ctx, part, [])
    if _is_nested_flow(part):
        return ctx.child(FLOW_HANDLER, payload, version=FLOW_VERSION, retry=RetryPolicy.safe())
    options = {name: value for name, value in part.items() if name in _PART_OPTIONS}
    if "retry" in options:
        options["retry"] = RetryPolicy(**options["retry"])
    return ctx.child(part["handler"], payload, version=part["handler_version"], **options)


def _payload(ctx: Context, part: Mapping[str, Any], given: Sequence[Any]) -> Any:
    if _is_nested_flow(part):
        return shortened(_with_decimals_marked(ctx, {"flow": part, "given": given}))
    args = part["args"] if part.get("immutable") else [*given, *part["args"]]
    # A value that was converted to JSON is *wrapped* in a marker. A group's results are wrapped one by one, but the
    # task needs the list wrapped as a whole. `is_wrapped` is also true of a list with a wrapped item.
    args = [wrapped(unwrapped(value)) if is_wrapped(value) else value for value in args]
    return _with_decimals_marked(ctx, payload_of(args, part["kwargs"]))


def _is_nested_flow(part: Mapping[str, Any]) -> bool:
    return "handler" not in part


def _receiver(part: Mapping[str, Any]) -> str | None:
    """Return the name of a task in the part that would get the previous results, or None if no task needs them."""
    if "handler" in part:
        return None if part.get("immutable") else str(part["handler"])
    if "chain" in part:
        # An empty chain returns the previous result as its own, so it counts as receiving it.
        return _receiver(part["chain"][0]) if part["chain"] else "an empty chain"
    parallel_parts = part["group"] if "group" in part else part["chord"]
    for member in parallel_parts:
        receiver = _receiver(member)
        if receiver:
            return receiver
    return None


def built_in_handler(name: str, version: str) -> Handler | None:
    is_flow = (name, version) == (FLOW_HANDLER, FLOW_VERSION)
    return Handler(name, version, run_flow, RunIn.THREAD, reader=None, steps=True) if is_flow else None
