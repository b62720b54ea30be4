"""Creates, changes, pauses and removes webhooks for operators, checking their permission each time."""

import base64
import secrets
from collections.abc import Collection
from dataclasses import dataclass
from typing import Any, Final
from urllib.parse import urlsplit

from tasks_app import ids, instants
from tasks_app.contract.declarations import printable_fault
from tasks_app.databases.transactions import Tx, run_insert_transaction, run_transaction
from tasks_app.domain import audit
from tasks_app.domain.operators.rights import Operator, Right, allowed, require_own_namespace
from tasks_app.domain.queries.event_feed import last_position
from tasks_app.domain.webhooks.deliveries import SENT_STATES, Delivery, owner_names, send
from tasks_app.errors import AlreadyExists, FailedPrecondition, InvalidArgument, NotFound
from tasks_app.instants import US_PER_SECOND
from tasks_app.limits import WEBHOOK_NAME_LENGTH_MAX, WEBHOOK_URL_LENGTH_MAX, WEBHOOKS_MAX
from tasks_app.models import Namespace, Queue, Webhook

OVERLAP_SECONDS: Final = 24 * 3600


@dataclass(frozen=True, slots=True)
class Subscription:
    """Without `queue_ids`, it covers every queue."""

    name: str
    url: str
    states: Collection[str]
    queue_ids: Collection[str] = ()

    def columns(self, namespace_id: str) -> dict[str, str]:
        if fault := printable_fault(self.name, length_max=WEBHOOK_NAME_LENGTH_MAX):
            raise InvalidArgument.field("name", fault)
        if fault := url_fault(self.url):
            raise InvalidArgument.field("url", fault)
        if not self.states or not set(self.states) <= set(SENT_STATES):
            raise InvalidArgument.field("states", f"must contain only {', '.join(SENT_STATES)}")
        if Queue.objects.filter(namespace_id=namespace_id, queue_id__in=self.queue_ids).count() != len(self.queue_ids):
            raise InvalidArgument.field("queue_ids", "must be queues of the namespace")
        states, queue_ids = (" ".join(sorted(some)) for some in (self.states, self.queue_ids))
        return {"name": self.name, "url": self.url, "states": states, "queue_ids": queue_ids}


def url_fault(url: str) -> str | None:
    expected = f"must be http://host/… or https://host/…, ASCII, at most {WEBHOOK_URL_LENGTH_MAX} characters"
    try:
        parts = urlsplit(url)
        is_address = parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:
        return expected
    if not is_address or len(url) > WEBHOOK_URL_LENGTH_MAX or not url.isascii() or not url.isprintable() or " " in url:
        return expected
    return "must not contain a user name, password or fragment" if "@" in parts.netloc or parts.fragment else None


def make(operator: Operator, namespace_id: str, wanted: Subscription, *, key: str) -> str:
    """Makes a webhook for events from now on, and returns its secret, which is shown once.

    `key` becomes the webhook's id, so that a form sent twice makes one.
    """
    operator.require(Right.MANAGE_WEBHOOKS)
    require_own_namespace(operator, namespace_id, "no such namespace")
    if not ids.is_id(key):
        raise InvalidArgument.field("key", "must be 32 lower-case hex digits")
    columns, secret = wanted.columns(namespace_id), new_secret()

    def run(tx: Tx) -> None:
        # The lock keeps concurrent calls from exceeding the limit.
        Namespace.objects.select_for_update().get(namespace_id=namespace_id)
        if Webhook.objects.filter(webhook_id=key).exists():
            raise AlreadyExists("this form has already created its webhook; rotate the secret if you did not save it")
        if Webhook.objects.filter(namespace_id=namespace_id).count() >= WEBHOOKS_MAX:
            raise FailedPrecondition(f"the namespace has reached its limit of {WEBHOOKS_MAX} webhooks")
        now = instants.to_datetime(tx.now_us)
        Webhook.objects.create(
            webhook_id=key, namespace_id=namespace_id, secret=secret, position=last_position(namespace_id),
            since=now, next_at=now, changed_at=now, **columns,
        )  # fmt: skip
        data = _audited(columns)
        audit.write(tx, operator.actor, "webhook.make", "webhook", key, namespace_id=namespace_id, data=data)

    run_insert_transaction(run, unique="PRIMARY")
    return secret


def change(operator: Operator, hook: Webhook, wanted: Subscription) -> None:
    columns = wanted.columns(hook.namespace_id)
    _change(operator, hook, "webhook.change", columns, data=_audited(columns))


def rotate(operator: Operator, hook: Webhook) -> str:
    """Returns the new secret. For `OVERLAP_SECONDS`, messages are signed with both the old and the new one."""
    secret = new_secret()
    until = instants.process_now_us() + OVERLAP_SECONDS * US_PER_SECOND
    _change(operator, hook, "webhook.rotate", {"secret": secret, "old_secret": hook.secret, "old_secret_until": until})
    return secret


def pause(operator: Operator, hook: Webhook, *, reason: str) -> None:
    now = instants.process_now_us()
    _change(operator, hook, "webhook.pause", {"paused_at": now, "failing_since": None}, reason=reason)


def resume(operator: Operator, hook: Webhook, *, skip: bool) -> None:
    """Continues where it stopped, or with new events only (`skip`). A failing webhook is tried again at once."""
    head = last_position(hook.namespace_id)  # Read before the clock, so no event after `now` is skipped.
    now = instants.process_now_us()
    columns = {"paused_at": None, "failing_since": None, "failures": 0, "next_at": now}
    if skip:
        columns |= {"since": now, "position": head}
    _change(operator, hook, "webhook.resume", columns, data={"skip": skip})


def remove(operator: Operator, hook: Webhook, *, reason: str) -> None:
    _change(operator, hook, "webhook.remove", columns=None, reason=reason)


def send_test(operator: Operator, hook: Webhook) -> Delivery:
    _change(operator, hook, "webhook.test", columns={})
    now = instants.process_now_us()
    return send(hook, ids.new_id(now), "orbit.test", owner_names(hook), at=now)


def new_secret() -> str:
    return f"whsec_{base64.b64encode(secrets.token_bytes(32)).decode()}"


def _audited(columns: dict[str, str]) -> dict[str, str]:
    """Only the URL's scheme and host are kept, because the rest may be a secret."""
    return {**columns, "url": "{0.scheme}://{0.hostname}".format(urlsplit(columns["url"]))}


def _change(operator: Operator, hook: Webhook, action: str, columns: dict[str, Any] | None, **more: Any) -> None:
    allowed(operator, Right.MANAGE_WEBHOOKS, hook)

    def run(tx: Tx) -> None:
        row = Webhook.objects.filter(webhook_id=hook.webhook_id)
        changed_rows = row.delete()[0] if columns is None else row.update(changed_at=tx.now_us, **columns)
        if not changed_rows:
            raise NotFound("no such webhook")
        audit.write(tx, operator.actor, action, "webhook", hook.webhook_id, namespace_id=hook.namespace_id, **more)

    run_transaction(run)
