"""Receive webhooks, verify their signatures, and forward them to Slack and PagerDuty. Needs only Python.

    export WEBHOOK_SECRET=whsec_…                                # shown once, when you create the webhook
    export SLACK_URL=https://hooks.slack.com/services/…          # a Slack incoming webhook URL; optional
    export PAGERDUTY_KEY=…                                       # an integration key of the Events API v2; optional
    python3 examples/webhook_receiver.py 8099

If Slack or PagerDuty does not accept a message, the receiver responds with 502 and Orbit retries the delivery.
"""

import base64
import hashlib
import hmac
import json
import os
import sys
import time
from collections.abc import Mapping
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.request import Request, urlopen

TOLERANCE_SECONDS = 300
BODY_BYTES_MAX = 64 * 1024
PAGERDUTY_URL = os.environ.get("PAGERDUTY_URL", "https://events.pagerduty.com/v2/enqueue")


def signing_key(secret: str) -> bytes:
    """Decode the secret. Raises ValueError if it is malformed or empty: anyone could sign with an empty key."""
    key = base64.b64decode(secret.removeprefix("whsec_"))
    if not key:
        raise ValueError("the secret is empty")
    return key


def is_genuine(secret: str, headers: Mapping[str, str], body: bytes) -> bool:
    """Return whether the body was signed with the secret in the last few minutes. One matching signature is enough."""
    try:
        message_id, timestamp = headers["webhook-id"], int(headers["webhook-timestamp"])
        signatures = headers["webhook-signature"].split()
    except KeyError, TypeError, ValueError, AttributeError:
        return False
    if abs(time.time() - timestamp) > TOLERANCE_SECONDS:
        return False
    key = signing_key(secret)
    digest = hmac.new(key, f"{message_id}.{timestamp}.".encode() + body, hashlib.sha256).digest()
    expected = "v1," + base64.b64encode(digest).decode()
    return any(hmac.compare_digest(expected.encode(), one.encode()) for one in signatures)


def pass_on(message: dict[str, Any]) -> None:
    """Forward the message. Raises OSError if a destination does not accept it."""
    data = message["data"]
    text = f"{message['type']}: {data.get('handler')} in {data.get('application')} / {data.get('queue')}"
    if url := os.environ.get("SLACK_URL"):
        post(url, {"text": f"{text} {data.get('error_code') or ''} (task {data.get('task_id')})"})
    if (key := os.environ.get("PAGERDUTY_KEY")) and "task_id" in data:
        is_trouble = data["state"] in ("FAILED", "UNKNOWN", "EXPIRED")
        page = {"summary": text, "source": "orbit", "severity": "error", "custom_details": data}
        event = {"event_action": "trigger" if is_trouble else "resolve", "dedup_key": data["task_id"], "payload": page}
        post(PAGERDUTY_URL, {"routing_key": key, **event})


def post(url: str, content: dict[str, Any]) -> None:
    request = Request(url, json.dumps(content).encode(), {"Content-Type": "application/json"})  # noqa: S310
    with urlopen(request, timeout=5) as response:  # noqa: S310 - the address is the operator's own
        response.read()


class Receiver(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        body = self.rfile.read(min(int(self.headers.get("Content-Length", 0)), BODY_BYTES_MAX))
        self.send_response(self._status(body))
        self.send_header("Content-Length", "0")
        self.end_headers()

    def _status(self, body: bytes) -> int:
        if not is_genuine(os.environ["WEBHOOK_SECRET"], self.headers, body):
            return 401
        try:
            pass_on(json.loads(body))
        except OSError as error:
            self.log_error("not forwarded: %s", error)
            return 502
        return 204


if __name__ == "__main__":
    try:
        signing_key(os.environ.get("WEBHOOK_SECRET", ""))
    except ValueError as error:
        sys.exit(f"WEBHOOK_SECRET must be the webhook's signing secret: {error}")
    ThreadingHTTPServer(("", int(sys.argv[1])), Receiver).serve_forever()
