"""Enqueues the calls of a Django task, in the outbox or directly, for `OrbitBackend.enqueue` and `enqueue_many`.

Here, a call's *template* is its submission without the payload. Its key *is new* if it is random, so that no earlier
call can have it. `masking` keeps sensitive arguments out of logs and errors.
"""

from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from typing import Any

from orbit_sdk.contrib.django.compat import DjangoTask
from orbit_sdk.contrib.django.defining import signals, submissions, tenant_activation, tenants
from orbit_sdk.contrib.django.defining.payloads import Call, encoded
from orbit_sdk.contrib.django.defining.prepared import Prepared, prepared
from orbit_sdk.contrib.django.defining.task import as_invalid_task
from orbit_sdk.contrib.django.results import building
from orbit_sdk.contrib.django.results.result import OrbitTaskResult, update_result
from orbit_sdk.contrib.django.sharing.destinations import SendsToOrbit
from orbit_sdk.encoding.names import reference_of
from orbit_sdk.encoding.typed_writing import with_stable_repr
from orbit_sdk.models import workflow_calls
from orbit_sdk.models.tasks import Accepted
from orbit_sdk.tasks.calls import Calls, Definition, Outgoing, Scope, for_each_call, submit_call, submit_calls
from orbit_sdk.worker.reporting.masking.scopes import masking, masking_errors
lazy from orbit_sdk.contrib.django.outbox.batches import Written, write_call, write_calls
lazy from orbit_sdk.contrib.django.outbox.controls import sent_call
lazy from orbit_sdk.contrib.django.outbox.indexes import tags_in


def enqueue(backend: SendsToOrbit, task: DjangoTask, args: Sequence[Any], kwargs: Mapping[str, Any]) -> OrbitTaskResult:
    common = prepared(task, backend)
    options = common.options
    with masking([args, kwargs], when=bool(options.sensitive)), ExitStack() as stack:
        with as_invalid_task(task):
            scope = tenants.current_scope(backend.options)
            # `is_following()` is true while a worker's background job enqueues a follow-up task. No tenant is active
            # there, but key functions and signal receivers are the project's code, and may need one.
            if tenants.is_following() and (options.depends_on_arguments or signals.has_receivers("task_enqueued")):
                stack.enter_context(tenant_activation.activated(backend.options, scope.tenant))
            calls = _Calls(backend, task, common, scope)
            calls.add(args, kwargs)
        calls.send_one()
        signals.send("task_enqueued", type(backend), calls.results[0])
    return calls.results[0]


def enqueue_many(backend: SendsToOrbit, task: DjangoTask, arguments: Calls) -> list[OrbitTaskResult]:
    common = prepared(task, backend)
    options = common.options
    with masking_errors(arguments, when=bool(options.sensitive)), as_invalid_task(task):
        calls = _Calls(backend, task, common, tenants.current_scope(backend.options))
        for_each_call(arguments, calls.add)
        calls.send_all()
    for result in calls.results:
        with masking([result.args, result.kwargs], when=bool(options.sensitive)):
            signals.send("task_enqueued", type(backend), result)
    return calls.results


class _Calls:
    """The calls of one `enqueue()` or `enqueue_many()`, and their results.

    The outbox is imported lazily, because it needs the models.
    """

    def __init__(self, backend: SendsToOrbit, task: DjangoTask, common: Prepared, scope: Scope) -> None:
        self._backend = backend
        self._task = task
        self._common = common
        self._uses_outbox = backend.uses_outbox
        self._builder = common.builder(task, backend.known_policy(), scope)
        self._outgoing: list[Outgoing] = []
        self.results: list[OrbitTaskResult] = []

    def add(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        """Check a call, and prepare its submission and its result. Nothing is sent yet."""
        task = self._task
        # The arguments are encoded as JSON, and `result_of_call` decodes them again. So from here on, `args` and
        # `kwargs` are what the task will receive, and the keys are derived from that. The result's ID is set later.
        as_given = encoded(task, Call(list(args), dict(kwargs), task.priority))
        result = building.result_of_call(task, "", as_given, self._backend.alias)
        args, kwargs = result.args, result.kwargs
        submissions.check_arguments(task, self._backend, args, kwargs)
        content = (args, kwargs)  # A workflow may derive the key from it.
        if as_given.typed and workflow_calls.current() is not None:
            content = with_stable_repr(content, (as_given.args, as_given.kwargs))
        template = self._builder.template(args, kwargs)
        if self._uses_outbox and not self._outgoing:  # Later calls differ only in keys, which are checked already.
            self._common.check(template)
        key, is_new = self._builder.key(template, args, kwargs, content, for_outbox=self._uses_outbox, find=self._find)
        reference = reference_of(key) if self._uses_outbox else None
        call = Call(args, kwargs, task.priority, reference)
        # `typed` lists the arguments that are not plain JSON. Only a call that has some must be encoded again.
        payload = (encoded(task, call) if as_given.typed else call).as_payload()
        update_result(result, id=reference or "")  # Without the outbox, `_note_accepted` sets the task's ID.
        building.set_tags(result, template.tags)
        self._outgoing.append(Outgoing(key, is_new, template, payload))
        self.results.append(result)

    def _find(self, key: str) -> workflow_calls.SentCall | None:
        reader = self._backend.reader
        return sent_call(reader, key) if self._uses_outbox else reader.sent_call(reference_of(key))

    def send_one(self) -> None:
        backend, (call,) = self._backend, self._outgoing
        if self._uses_outbox:
            self._note_written(write_call(call, self._definition(), backend.alias))
        else:
            accepted = submit_call(backend.client, call, self._definition(), seconds=backend.submit_seconds())
            self._note_accepted([accepted])

    def send_all(self) -> None:
        backend, calls = self._backend, self._outgoing
        if self._uses_outbox:
            self._note_written(write_calls(calls, self._definition(), backend.alias))
        else:
            receipts = submit_calls(backend.client, calls, self._definition(), seconds=backend.submit_seconds())
            self._note_accepted(receipts)

    def _definition(self) -> Definition:
        # The definition serves only to compare a call with an earlier one of the same key.
        if all(call.is_new for call in self._outgoing):
            return Definition()
        return submissions.definition_of(self._task, self._common.options)

    def _note_written(self, written: Written) -> None:
        """Update the results. If an `earlier` entry already had a call's key, the result describes that entry."""
        for result, earlier in zip(self.results, written.earlier, strict=True):
            update_result(result, enqueued_at=written.created_at if earlier is None else earlier.created_at)
            result.metadata["orbit_state"] = "PENDING" if earlier is None else str(earlier.state)
            if earlier is not None:
                building.set_tags(result, tags_in(earlier.request))
                building.read_refusal(result, earlier)

    def _note_accepted(self, receipts: Sequence[Accepted]) -> None:
        for result, call, accepted in zip(self.results, self._outgoing, receipts, strict=True):
            update_result(result, id=accepted.task_id, enqueued_at=building.project_time(accepted.receipt.created_at))
            result.metadata.update(task_id=accepted.task_id)
            # The call may have joined another call's task. With its reference, a cancel can withdraw only this call.
            if accepted.deduplicated and call.template.unique_key is not None:
                result.metadata.update(call=reference_of(call.key))
            if accepted.task is not None:
                building.read_state(result, accepted.task)
