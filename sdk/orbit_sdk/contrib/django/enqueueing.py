"""Enqueues one call of a Django task, for `OrbitBackend.enqueue`. `bulk.py` does the same for many calls.

The call is written to the outbox or, if the backend does not use the outbox, submitted to Orbit at once. Either way it
has an idempotency key: the one from the task's `key` option, the one that a workflow derives, or a random one.

A call that repeats an idempotency key gets the earlier call's result if it is the same call, and an error otherwise.
Two differences are tolerated (see `defining/submissions.py`). The call may be encoded in another of its *forms*, for
example with another priority level. And a deploy may have changed the task's *definition*: its name or its options.
"""

from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from typing import Any

from orbit_sdk.client.queue_names import look_up_queue
from orbit_sdk.contrib.django import signals
from orbit_sdk.contrib.django.compat import DjangoTask
from orbit_sdk.contrib.django.defining import submissions, tenant_activation, tenants
from orbit_sdk.contrib.django.defining.options import options_of
from orbit_sdk.contrib.django.defining.payloads import Call
from orbit_sdk.contrib.django.defining.task import as_invalid_task
from orbit_sdk.contrib.django.destinations import SendsToOrbit
from orbit_sdk.contrib.django.results import building
from orbit_sdk.contrib.django.results.result import OrbitTaskResult, update_result
from orbit_sdk.encoding.references import reference_of
from orbit_sdk.errors import IdempotencyConflict
from orbit_sdk.models import workflow_calls
from orbit_sdk.models.tasks import SubmitTask
from orbit_sdk.shared.generated_keys import new_direct_key
from orbit_sdk.tasks.options import TaskOptions
from orbit_sdk.tasks.submission_rules import check_submission
from orbit_sdk.worker.reporting.masking.scopes import masking


def enqueue(backend: SendsToOrbit, task: DjangoTask, args: Sequence[Any], kwargs: Mapping[str, Any]) -> OrbitTaskResult:
    """Enqueue a call of a validated task, send `task_enqueued`, and return the result."""
    options = options_of(task, backend)
    # It hides a sensitive task's arguments in logs and error reports.
    with masking([args, kwargs], when=bool(options.sensitive)), ExitStack() as stack:
        # The result has no id yet. Its arguments have the form in which the task will receive them.
        result = building.new_result(task, "", args=args, kwargs=kwargs, alias=backend.alias)
        submissions.check_arguments(task, backend, result.args, result.kwargs)
        with as_invalid_task(task):
            # With the option CURRENT_TENANT, the scope prefixes keys and tags with the caller's tenant.
            scope = tenants.current_scope(backend.options)
            # A worker's background job enqueues follow-up tasks, and no tenant is active there for the project's code.
            if scope.follow_up is not None and (options.depends_on_arguments or signals.has_receivers("task_enqueued")):
                stack.enter_context(tenant_activation.activated(backend.options, scope.tenant))
            given_key = options.key_for(result.args, result.kwargs, submissions.task_parameters(task))
        given_key = scope.idempotency_key(given_key)
        given_key = given_key or workflow_calls.next_key(task.module_path, (result.args, result.kwargs))
        if backend.uses_outbox:
            _write_to_outbox(backend, result, given_key, options, scope)
        else:
            _submit_directly(backend, result, given_key, options, scope)
        signals.send("task_enqueued", type(backend), result)
    return result


def _write_to_outbox(
    backend: SendsToOrbit, result: OrbitTaskResult, given_key: str | None, options: TaskOptions, scope: tenants.Scope
) -> None:
    """Write the call's outbox entry, and fill in `result`. A repeated call gets the earlier call's entry."""
    from orbit_sdk.contrib.django.outbox import batches, entries, tags  # Their models need the app registry.

    key = given_key or entries.new_key()
    reference = entries.reference_of(key)
    call = Call(result.args, result.kwargs, result.task.priority, reference)
    submission = _submission(backend, result.task, call, options, scope)
    with as_invalid_task(result.task):
        check_submission(submission)  # It raises ConfigError if Orbit would refuse the task.

    if given_key is None:  # A generated key cannot be in use, which allows a faster insert.
        enqueued_at = batches.add_new(key, submission, backend=backend.alias)
        update_result(result, id=reference, enqueued_at=enqueued_at, metadata={"orbit_state": "PENDING"})
        building.set_tags(result, submission.tags)
        return

    try:
        entry = entries.add(key, submission, backend=backend.alias)
    except entries.OutboxConflict as conflict:
        if conflict.entry is None:  # An entry of another destination has the key.
            raise
        # The earlier entry has other content, but it may be the same call in another form.
        entry = conflict.entry
        forms = [submission, *submissions.other_forms(key, submission)]
        # This raises OutboxConflict unless the entry matches one of the forms.
        entries.require_same_call(entry, forms, submissions.definition_of(result.task, options))
    update_result(result, id=reference, enqueued_at=entry.created_at, metadata={"orbit_state": str(entry.state)})
    building.set_tags(result, tags.tags_in(entry.request))
    building.read_refusal(result, entry)  # It makes the result FAILED if an earlier entry was refused or canceled.


def _submit_directly(
    backend: SendsToOrbit, result: OrbitTaskResult, given_key: str | None, options: TaskOptions, scope: tenants.Scope
) -> None:
    """Submit the call to Orbit, and fill in `result`. A repeated call gets the earlier call's task."""
    key = given_key or new_direct_key()
    call = Call(result.args, result.kwargs, result.task.priority)
    submission = _submission(backend, result.task, call, options, scope)
    client = backend.client
    seconds = backend.submit_seconds()
    # It caches the queue's ID, with retries while Orbit does not answer.
    look_up_queue(client, submission.queue, seconds=seconds)
    try:
        accepted = client.submit_task_until_known(key, submission, deadline=seconds)
    except IdempotencyConflict:
        definition = submissions.definition_of(result.task, options)
        earlier = submissions.find_same_call(client, key, submission, definition, deadline=seconds)
        if earlier is None:
            raise
        accepted = earlier
    update_result(result, id=accepted.task_id, enqueued_at=building.project_time(accepted.receipt.created_at))
    if accepted.deduplicated and submission.unique_key is not None:
        result.metadata.update(call=reference_of(key))
    if accepted.task is not None:
        building.read_state(result, accepted.task)  # It copies the task's state into the result.


def _submission(
    backend: SendsToOrbit, task: DjangoTask, call: Call, options: TaskOptions, scope: tenants.Scope
) -> SubmitTask:
    with as_invalid_task(task):
        return scope.submission(submissions.submission_of(task, call, backend.known_policy(), options))
