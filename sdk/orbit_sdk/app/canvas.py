"""`chain`, `group` and `chord`: run an App's tasks in sequence, in parallel, or both.

    chain(fetch.s(url), parse.s(), store.s()).delay()
    chord(group(price.s(line) for line in lines), total.s()).delay()

A flow is submitted as one task (`orbit.flow`) that any worker of the queue can run. Its parts run as child tasks. They
are all checked first, because a mistake would otherwise show only after earlier parts have run.

A child task that names no fairness key gets the key of its parent. So if the caller gives the whole flow a key
(`inherits_key`), the parts must leave out their own.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

from orbit_sdk.app import sending
from orbit_sdk.app.handles import TaskHandle
from orbit_sdk.app.sending import check_before_sending, in_thread, send
from orbit_sdk.app.start_times import with_start_time
from orbit_sdk.app.tasks import AppTask, PriorityOf, Signature, default_priority
from orbit_sdk.client.queue_names import look_up_queue
from orbit_sdk.contract.calls import OPTIONS
from orbit_sdk.contract.limits import PAYLOAD_BYTES_MAX
from orbit_sdk.encoding.wire import check_key
from orbit_sdk.errors import ConfigError
from orbit_sdk.models.debounce import Debounce
from orbit_sdk.models.tasks import RetryPolicy, SubmitTask
from orbit_sdk.tasks.calls import CallBuilder, Definition, Outgoing
from orbit_sdk.tasks.keys import Tags
from orbit_sdk.tasks.options import TaskOptions
from orbit_sdk.tasks.parameters import NO_PARAMETERS
from orbit_sdk.worker.handling.flows import FLOW_HANDLER, FLOW_VERSION
from orbit_sdk.worker.handling.large_flows import CHAIN_PARTS_MAX, GROUP_PARTS_MAX, FlowTooLarge, is_larger, shortened
from orbit_sdk.worker.reporting.masking.scopes import masking_errors


@dataclass(frozen=True)
class Flow:
    """A workflow created by `chain`, `group` or `chord`."""

    kind: str
    parts: Sequence[Signature | Flow]
    then: Signature | Flow | None = None  # in a chord, what receives the results of `parts`

    def part(self, priority_of: PriorityOf = default_priority, *, inherits_key: bool = False) -> dict[str, Any]:
        """The flow as JSON. With `inherits_key`, its parts name no fairness key, and so get that of the flow's task."""
        part: dict[str, Any] = {
            self.kind: [member.part(priority_of, inherits_key=inherits_key) for member in self.parts]
        }
        return part if self.then is None else {**part, "then": self.then.part(priority_of, inherits_key=inherits_key)}

    def _check_arguments(self, *, follows: bool, inherits_key: bool) -> None:
        """Raise TypeError unless each task accepts its arguments. `follows` means that a part precedes this flow."""
        for position, member in enumerate(self.parts):
            member_follows = follows or (self.kind == "chain" and position > 0)
            member._check_arguments(follows=member_follows, inherits_key=inherits_key)
        if self.then is not None:
            self.then._check_arguments(follows=True, inherits_key=inherits_key)

    def _check_length(self, *, has_deadline: bool) -> None:
        # The flow's task resumes after each part of a chain, and then passes a step for each earlier one, or two if the
        # chain has a deadline.
        if self.kind != "chain":
            what, parts_max = self.kind, GROUP_PARTS_MAX
        elif has_deadline:
            what, parts_max = "chain with expires_in", CHAIN_PARTS_MAX // 2
        else:
            what, parts_max = "chain", CHAIN_PARTS_MAX
        if len(self.parts) > parts_max:
            raise FlowTooLarge("flow", f"a {what} can have at most {parts_max} parts, not {len(self.parts)}")
        for member in (*self.parts, self.then):
            if isinstance(member, Flow):
                member._check_length(has_deadline=has_deadline)

    def _restored_result(self, result: Any) -> Any:
        """Convert the flow's JSON result back to the types that its tasks return."""
        if self.kind == "group":
            return [member._restored_result(item) for member, item in zip(self.parts, result, strict=True)]
        last = self.then or next(reversed(self.parts), None)
        return result if last is None else last._restored_result(result)

    @property
    def tasks(self) -> Iterator[AppTask[Any, Any]]:
        """The tasks in the flow, in order."""
        members = self.parts if self.then is None else [*self.parts, self.then]
        for member in members:
            if isinstance(member, Signature):
                yield member.task
            else:
                yield from member.tasks

    def delay(self, *, priority: int | None = None) -> TaskHandle[Any]:
        """Submit the flow to the queue of its first task. The returned handle gives the flow's result."""
        return self.apply_async(priority=priority)

    def apply_async(
        self,
        *,
        key: str | None = None,
        priority: int | None = None,
        delay: float | timedelta | None = None,
        run_after: datetime | None = None,
        expires_in: float | timedelta | None = None,
        fairness_key: str | None = None,
        debounce: Debounce | None = None,
        tags: Tags | None = None,
    ) -> TaskHandle[Any]:
        """Submit the flow, with the same options as a task.

        `priority`, `expires_in`, `fairness_key` and `tags` apply to every part, and `debounce` to the flow as a whole.

        Raises TypeError if a part does not accept its arguments, and InvalidRequest if the flow is too large.
        Other errors are as for `AppTask.apply_async`.
        """
        first = self._first_task
        first.app.config.checked_priority(priority, "priority")
        inherits_key = fairness_key is not None
        self._check_length(has_deadline=expires_in is not None)
        self._check_arguments(follows=False, inherits_key=inherits_key)
        priority_of = default_priority if priority is None else lambda task: priority
        self._check_submissions(priority_of)

        self._look_up_queues()
        flow_json = self.part(priority_of, inherits_key=inherits_key)
        payload = _payload(flow_json)
        base = SubmitTask(
            first.queue,
            FLOW_HANDLER,
            None,
            FLOW_VERSION,
            priority=self._own_priority(priority_of),
            retry=RetryPolicy.safe(),
            fairness_key=_common_fairness_key(flow_json),
            sensitive=any(part_task.options.sensitive for part_task in self.tasks),
        )
        if key is not None:
            check_key(key)  # `TaskOptions` would raise ConfigError, but callers catch InvalidRequest.
        options = TaskOptions.of_call(
            {"key": key, "expires_in": expires_in, "fairness_key": fairness_key, "debounce": debounce, "tags": tags}
        )
        builder = CallBuilder(
            with_start_time(base, delay, run_after), options, NO_PARAMETERS, sending.tenants().current_scope()
        )
        template = builder.template((), {})  # A flow has no arguments for an option's function to read.
        call_key, is_new = builder.key(
            template,
            [_calls_in(flow_json)],
            {},
            payload,
            for_outbox=first.app.config.outbox,
            find=lambda key: sending.sent_call(first.app, key),
        )
        call = Outgoing(call_key, is_new, template, payload)
        # A flow has no decorator whose options a deploy could change, so a repeat may differ in none.
        definition = Definition(overridden=OPTIONS)
        with masking_errors(flow_json, when=base.sensitive):
            handle = send(first.app, call, definition)
        handle._restore = self._restored_result
        return handle

    async def adelay(self, *, priority: int | None = None) -> TaskHandle[Any]:
        """The async form of `delay`."""
        return await self.aapply_async(priority=priority)

    async def aapply_async(self, **options: Any) -> TaskHandle[Any]:
        """The async form of `apply_async`."""
        return await in_thread(self._first_task.app, lambda: self.apply_async(**options))

    @property
    def _first_task(self) -> AppTask[Any, Any]:
        first = next(self.tasks, None)
        if first is None:
            raise ConfigError(f"this {self.kind} contains no tasks")
        return first

    def _check_submissions(self, priority_of: PriorityOf) -> None:
        """Raise ConfigError now for a part that Orbit would refuse when the flow submits it."""
        app = self._first_task.app
        for task in dict.fromkeys(self.tasks):
            submission = SubmitTask(task.queue, task.name, None, priority=priority_of(task), retry=task.retry)
            check_before_sending(app, submission)

    def _look_up_queues(self) -> None:
        """Find the IDs of the parts' queues. With the outbox, the flow's worker does that instead."""
        for app, queue in {(task.app, task.queue) for task in self.tasks if not task.app.config.outbox}:
            look_up_queue(app.client, queue, seconds=app.config.submit_seconds)

    def _own_priority(self, priority_of: PriorityOf) -> int | None:
        """Return the priority of the flow's own task, which is the highest of any part.

        It is None if a part has none, because that part would inherit the flow's instead of the server's default.
        """
        priorities = [priority_of(task) for task in self.tasks]
        return None if None in priorities else max(priority for priority in priorities if priority is not None)


def _calls_in(part: Any) -> Any:
    """Reduce a flow's JSON to its tasks and their arguments, without the options that a deploy may change."""
    if isinstance(part, list):
        return [_calls_in(member) for member in part]
    if "handler" in part:
        return [part["handler"], part["args"], part["kwargs"]]
    return {kind: _calls_in(members) for kind, members in part.items()}


def _payload(flow: Mapping[str, Any]) -> dict[str, Any]:
    payload = shortened({"flow": flow})
    if is_larger(payload, PAYLOAD_BYTES_MAX):
        rule = f"the arguments of all parts of a flow must be at most {PAYLOAD_BYTES_MAX} bytes together"
        raise FlowTooLarge("task.payload", f"{rule}: pass IDs instead of data, or use enqueue_many() or ctx.gather()")
    return payload


def _common_fairness_key(flow: Mapping[str, Any]) -> str | None:
    """Return the fairness key that all parts share, if any.

    The flow's own task gets this key, so that it does not queue behind the flows of other keys.
    """
    keys = set(_fairness_keys(flow))
    return keys.pop() if len(keys) == 1 else None


def _fairness_keys(part: Mapping[str, Any]) -> Iterator[str | None]:
    if "handler" in part:
        yield part.get("fairness_key")
        return
    for name, inner in part.items():
        members = [inner] if name == "then" else inner
        for member in members:
            yield from _fairness_keys(member)


def chain(*parts: Signature | Flow) -> Flow:
    """Run tasks in sequence. Each receives the previous result as its first argument."""
    return _flow("chain", parts)


def group(*parts: Signature | Flow | Iterable[Signature | Flow]) -> Flow:
    """Run tasks in parallel. The result is the list of their results."""
    if len(parts) == 1 and not isinstance(parts[0], Signature | Flow):
        return _flow("group", parts[0])
    return _flow("group", parts)


def chord(header: Flow | Iterable[Signature | Flow], then: Signature | Flow) -> Flow:
    """Run a group, then a task that receives the list of its results. An empty group gives an empty list."""
    if isinstance(header, Flow):
        header = header.parts if header.kind == "group" else [header]
    return _flow("chord", header, then)


def _flow(kind: str, parts: Iterable[Any], then: Signature | Flow | None = None) -> Flow:
    members = tuple(parts)
    if not all(isinstance(part, Signature | Flow) for part in (members if then is None else (*members, then))):
        raise ConfigError(f"each part of a {kind} must be a signature (task.s(…)), a chain, a group or a chord")
    return Flow(kind, members, then)
