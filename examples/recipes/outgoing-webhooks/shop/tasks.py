import asyncio
import base64
import hmac
import json
import time

import httpx2
from django.db import transaction
from orbit_sdk import Retry, RetryPolicy
from orbit_sdk.contrib.django import task

from shop.models import Endpoint

TIMEOUT_SECONDS = 10


@transaction.atomic
def send_event(customer, event_id, event_type, data):
    body = json.dumps({"type": event_type, "data": data})
    for endpoint in Endpoint.objects.filter(customer=customer):
        deliver.enqueue(endpoint.pk, event_id, body)


@task(
    queue_name="webhooks",
    key=lambda endpoint_id, event_id, body: f"webhook/{endpoint_id}/{event_id}",
    fairness_key=lambda endpoint_id, event_id, body: f"endpoint:{endpoint_id}",
    retry=RetryPolicy.safe(20, initial_backoff_ms=5_000, max_backoff_ms=6 * 3_600_000),
)
async def deliver(endpoint_id, event_id, body):
    endpoint = await Endpoint.objects.filter(pk=endpoint_id).afirst()
    if endpoint is None:  # The customer has deleted it.
        return
    headers = signed_headers(endpoint.secret, event_id, body)
    async with (
        httpx2.AsyncClient(timeout=None) as client,
        asyncio.timeout(TIMEOUT_SECONDS),
        client.stream("POST", endpoint.url, content=body, headers=headers) as response,
    ):
        if not response.is_success:
            raise Retry(f"The endpoint answered with status {response.status_code}.")


def signed_headers(secret, event_id, body):
    timestamp = str(int(time.time()))
    key = base64.b64decode(secret.removeprefix("whsec_"))
    signature = hmac.digest(key, f"{event_id}.{timestamp}.{body}".encode(), "sha256")
    return {
        "content-type": "application/json",
        "webhook-id": event_id,
        "webhook-timestamp": timestamp,
        "webhook-signature": "v1," + base64.b64encode(signature).decode(),
    }
