"""Enqueues many calls of one Django task, for `OrbitBackend.enqueue_many`. `enqueueing.py` handles a single call.

Each call is checked and gets its key and its result object (`_prepare`). All calls are then written to the outbox at
once or, if the backend does not use the outbox, submitted in batches. Finally the results are filled in.

A call that repeats an idempotency key gets the earlier call's result if it is the same call, and an error otherwise.
Two differences are tolerated (see `defining/submissions.py`). The call may be encoded in another of its *forms*, for
example with another priority level. And a deploy may have changed the task's *definition*: its name or its options.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from orbit_sdk.contrib.django import signals
from orbit_sdk.contrib.django.compat import DjangoTask
from orbit_sdk.contrib.django.defining import submissions, tenants
from orbit_sdk.contrib.django.defining.arguments import encoded
from orbit_sdk.contrib.django.defining.options import options_of
from orbit_sdk.contrib.django.defining.payloads import Call
from orbit_sdk.contrib.django.defining.task import as_invalid_task
from orbit_sdk.contrib.django.destinations import SendsToOrbit
from orbit_sdk.contrib.django.outbox.keys import keys_of
from orbit_sdk.contrib.django.results import building
from orbit_sdk.contrib.django.results.result import OrbitTaskResult, update_result
from orbit_sdk.encoding.references import reference_of
from orbit_sdk.errors import IdempotencyConflict
from orbit_sdk.models import workflow_calls
from orbit_sdk.models.batches import BatchItem
from orbit_sdk.models.tasks import Accepted, SubmitTask
from orbit_sdk.shared.generated_keys import new_direct_key, new_outbox_key
from orbit_sdk.tasks.batches import Calls, for_each_call, submit_many
from orbit_sdk.tasks.submission_rules import check_submission
from orbit_sdk.worker.reporting.masking.scopes import masking, masking_errors

# The options that can depend on a call's arguments.
_FROM_ARGUMENTS = {"resource_key", "fairness_key", "debounce", "unique", "sequence_key", "tags"}


def enqueue_many(backend: SendsToOrbit, task: DjangoTask, calls: Calls) -> list[OrbitTaskResult]:
    """Enqueue each call of a validated task as `backend.enqueue` would, and return the results in order."""
    many = _ManyCalls(backend, task)
    is_sensitive = bool(options_of(task, backend).sensitive)
    # Both contexts concern errors: one masks sensitive arguments, and one turns ConfigError into InvalidTaskError.
    with masking_errors(calls, when=is_sensitive), as_invalid_task(task):
        enqueued = many.write_to_outbox(calls) if backend.uses_outbox else many.submit(calls)
    for result in enqueued:
        with masking([result.args, result.kwargs], when=is_sensitive):
            signals.send("task_enqueued", type(backend), result)
    return enqueued


class _ManyCalls:
    """The calls of one `enqueue_many()`. What they have in common is computed once."""

    def __init__(self, backend: SendsToOrbit, task: DjangoTask) -> None:
        self._backend = backend
        self._task = task
        self._options = options_of(task, backend)
        self._definition = submissions.definition_of(task, self._options)
        self._policy = backend.known_policy()
        with as_invalid_task(task):
            # With the option CURRENT_TENANT, the scope prefixes keys and tags with the caller's tenant.
            self._scope = tenants.current_scope(backend.options)
        self._results: list[OrbitTaskResult] = []  # `_prepare` adds one for each call.

    def write_to_outbox(self, calls: Calls) -> list[OrbitTaskResult]:
        """Write an outbox entry for each call, all or none. A repeated call gets the earlier call's entry."""
        from orbit_sdk.contrib.django.outbox import batches  # Their models need the app registry.
        from orbit_sdk.contrib.django.outbox import entries as outbox
        from orbit_sdk.contrib.django.outbox.tags import tags_in

        template = self._template()
        check_submission(template)  # It raises ConfigError if Orbit would refuse the task.
        priority = outbox.sending_priority(template)
        grouping_columns = keys_of(template)  # its fairness hash and its debounce group
        # Unless an option depends on the arguments, the calls differ only in their payloads. The rest of the request is
        # then encoded once.
        encode_with_payload = None if self._options.depends_on_arguments else batches.request_encoder(template)

        def new_entry(args: Sequence[Any], kwargs: Mapping[str, Any]) -> batches.NewEntry:
            key, is_key_generated, call = self._prepare(args, kwargs, has_reference=True)
            if encode_with_payload is not None:
                payload = encoded(self._task, call).as_payload()
                return batches.NewEntry(key, is_key_generated, encode_with_payload(payload), priority, grouping_columns)
            submission = self._submission(call)
            request = outbox.encode_request(submission)
            return batches.NewEntry(key, is_key_generated, request, priority, keys_of(submission))

        entries = for_each_call(calls, new_entry)

        def other_forms(index: int) -> list[SubmitTask]:
            """Return the other forms of one call. `add_many` asks for them if the call's key is in use."""
            return submissions.other_forms(entries[index].key, outbox.decode_request(entries[index].request))

        written = batches.add_many(entries, other_forms, self._definition, backend=self._backend.alias)
        # `earlier` is the stored entry that already had the call's key, or None.
        for result, entry, earlier in zip(self._results, entries, written.earlier, strict=True):
            if earlier is None:
                building.set_tags(result, tags_in(entry.request))
                update_result(result, enqueued_at=written.created_at)
                result.metadata["orbit_state"] = "PENDING"
            else:
                building.set_tags(result, tags_in(earlier.request))
                update_result(result, enqueued_at=earlier.created_at)
                result.metadata["orbit_state"] = str(earlier.state)
                # It makes the result FAILED if that entry was refused or canceled.
                building.read_refusal(result, earlier)
        return self._results

    def submit(self, calls: Calls) -> list[OrbitTaskResult]:
        """Submit the calls to Orbit at once, in batches. A repeated call gets the earlier call's task."""
        client, seconds = self._backend.client, self._backend.submit_seconds()

        def new_item(args: Sequence[Any], kwargs: Mapping[str, Any]) -> BatchItem:
            key, _, call = self._prepare(args, kwargs, has_reference=False)
            return BatchItem(key, self._submission(call))

        def submit_one(item: BatchItem) -> Accepted:
            """Submit one call alone. `submit_many` falls back on this for each item that a batch has not accepted."""
            try:
                return client.submit_task_until_known(item.key, item.task, deadline=seconds)
            except IdempotencyConflict:
                earlier_task = submissions.find_same_call(
                    client, item.key, item.task, self._definition, deadline=seconds
                )
                if earlier_task is None:
                    raise
                return earlier_task

        items = for_each_call(calls, new_item)
        receipts = submit_many(client, items, submit_one, seconds=seconds)
        for result, item, accepted in zip(self._results, items, receipts, strict=True):
            building.set_tags(result, item.task.tags)
            update_result(result, id=accepted.task_id, enqueued_at=building.project_time(accepted.receipt.created_at))
            result.metadata.update(task_id=accepted.task_id)
            if accepted.deduplicated and item.task.unique_key is not None:
                result.metadata.update(call=reference_of(item.key))
        return self._results

    def _prepare(
        self, args: Sequence[Any], kwargs: Mapping[str, Any], *, has_reference: bool
    ) -> tuple[str, bool, Call]:
        """Check a call's arguments, and add its result. Return its key, whether that was generated, and the call.

        `has_reference` is true for a call that goes through the outbox. Its result's id is derived from the key.
        """
        # The id is set below, or for a direct submission once Orbit has answered.
        result = building.new_result(self._task, "", args=args, kwargs=kwargs, alias=self._backend.alias)
        submissions.check_arguments(self._task, self._backend, result.args, result.kwargs)
        given_key = self._options.key_for(result.args, result.kwargs, submissions.task_parameters(self._task))
        given_key = self._scope.idempotency_key(given_key)
        given_key = given_key or workflow_calls.next_key(self._task.module_path, (result.args, result.kwargs))
        key = given_key or (new_outbox_key() if has_reference else new_direct_key())
        reference = reference_of(key) if has_reference else None
        update_result(result, id=reference or "")
        self._results.append(result)
        return key, given_key is None, Call(result.args, result.kwargs, self._task.priority, reference)

    def _template(self) -> SubmitTask:
        """Return what the submissions of all calls share: no arguments, and no options that are derived from them."""
        options = self._options
        if options.depends_on_arguments:
            options = options.without(_FROM_ARGUMENTS)
        template = submissions.submission_of(self._task, Call([], {}, self._task.priority), self._policy, options)
        return self._scope.submission(template)

    def _submission(self, call: Call) -> SubmitTask:
        return self._scope.submission(submissions.submission_of(self._task, call, self._policy, self._options))
