"""Writes the calls of Django tasks, App tasks and flows. A repeat of the same call gets the earlier entry."""

from collections.abc import Sequence

from orbit_sdk.contrib.django.outbox import batches, entries
from orbit_sdk.contrib.django.outbox.keys import keys_of
from orbit_sdk.errors import InvalidRequest
from orbit_sdk.models.tasks import SubmitTask
from orbit_sdk.tasks.batches import prefix_call_index
from orbit_sdk.tasks.calls import Outgoing
from orbit_sdk.tasks.repeated_calls import Definition


def write_call(call: Outgoing, definition: Definition, backend: str | None = None) -> batches.Written:
    """Write one call, with fewer statements than `write_calls`."""
    submission = call.submission
    if call.is_new:
        return batches.Written(batches.add_new(call.key, submission, backend=backend), [None])
    try:
        entry, is_created = entries.get_or_add(call.key, submission, backend=backend)
    except entries.OutboxConflict as conflict:
        if conflict.entry is None:  # An entry of another destination has the key.
            raise
        entry, is_created = conflict.entry, False
        entries.require_same_call(entry, [submission, *definition.other_forms(call.key, submission)], definition)
    return batches.Written(entry.created_at, [None if is_created else entry])


def write_calls(calls: Sequence[Outgoing], definition: Definition, backend: str | None = None) -> batches.Written:
    """Write all calls or none."""
    new_entries = []
    template = None
    for index, call in enumerate(calls):
        try:
            if call.template is not template:  # What calls have in common is encoded once.
                template = call.template
                encode = batches.request_encoder(template)
                priority, keys = entries.sending_priority(template), keys_of(template)
            new_entries.append(batches.NewEntry(call.key, call.is_new, encode(call.payload), priority, keys))
        except InvalidRequest as error:
            prefix_call_index(error, index)
            raise

    def other_forms(index: int) -> Sequence[SubmitTask]:
        return definition.other_forms(calls[index].key, calls[index].submission)

    return batches.add_many(new_entries, other_forms, definition, backend=backend)
