"""Builds a batch request from outbox entries without encoding their payloads again."""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from orbit_sdk.contrib.django.outbox import decode_request
from orbit_sdk.contrib.django.outbox_table import DueEntry
from orbit_sdk.credentials import Credentials
from orbit_sdk.encoding.jsoncodec import InvalidJson, Numbers, decode, encode_text
from orbit_sdk.encoding.wire import Call, post
from orbit_sdk.errors import InvalidRequest
from orbit_sdk.models.batches import BatchResult, read_batch

_PAYLOAD = ',"payload":'  # the last member of a stored request; inside a string, its quotes would be escaped


def batch_call(entries: Sequence[DueEntry], credentials: Credentials) -> Call[BatchResult]:
    """The call that `submit_tasks` would make. Only Orbit validates the keys. Raises InvalidRequest."""
    converted: dict[str, tuple[str, str]] = {}  # Calls of one task usually differ only in their payload.
    items, queue_ids = [], []
    for entry in entries:
        options, payload = _split(entry.request)
        if options not in converted:
            converted[options] = _convert(options, credentials)
        queue_id, before_payload = converted[options]
        queue_ids.append(queue_id)
        items.append(f'{{"idempotency_key":{encode_text(entry.key)},"task":{before_payload}{payload}}}}}')
    verify = partial(read_batch, queue_ids=queue_ids, keys=[entry.key for entry in entries])
    call = post("/v1/tasks:batch", {}, verify)
    body = f'{{"items":[{",".join(items)}]}}'.encode()
    return replace(call, request=replace(call.request, body=body))


def _split(request: str) -> tuple[str, str]:
    """The text before the payload, and the payload. It must be one value, or it would damage the batch."""
    options, _, rest = request.partition(_PAYLOAD)
    payload = rest[:-1] if rest.endswith("}") else ""
    try:
        decode(payload, numbers=Numbers.DECIMAL)
    except InvalidJson as error:
        raise InvalidRequest("task.payload", str(error)) from None
    return options, payload


def _convert(options: str, credentials: Credentials) -> tuple[str, str]:
    """The queue's ID, and the API's form of a stored request up to its payload."""
    document = decode_request(f"{options}{_PAYLOAD}null}}").as_json(credentials)
    return document["queue_id"], encode_text(document).removesuffix("null}")
