"""The pages of outbox entries in a project's admin, with one entry for each task."""

from collections.abc import Iterator
from datetime import UTC, datetime
from functools import partial

from django.contrib.auth.models import User
from django.db import connection
from django.test import Client

from bench.admin_pages.growth import Case
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox.entries import reference_of
from orbit_sdk.contrib.django.results.stored_tasks import orbit_tables

ENTRIES = "/admin/orbit_outbox/outboxentry/"
REFUSED_COUNT = 20
_REQUEST = (
    '{"queue":"default","handler":"shop.tasks.send_receipt","handler_version":"1","payload_version":"1",'
    '"payload":{"args":[1234567],"kwargs":{"language":"en"},"priority":0}'
)
_SQL = {
    "postgresql": ("encode(sha256(name::bytea), 'hex')", "to_timestamp(created_at / 1e6)", "VACUUM ANALYZE"),
    "mysql": ("SHA2(name, 256)", "TIMESTAMPADD(MICROSECOND, created_at, '1970-01-01')", "ANALYZE TABLE"),
}


def cases() -> Iterator[Case]:
    entries = OutboxEntry.objects.filter(key__startswith="listed:").order_by("pk")
    if not entries.exists():
        _fill()
    old, unique, refused = entries[20_000], entries[30_000], entries[0]
    OutboxEntry.objects.filter(pk=unique.pk).update(request=_REQUEST + ',"unique_key":"report"}')
    oldest = list(entries.values_list("pk", flat=True)[:REFUSED_COUNT])
    OutboxEntry.objects.filter(pk__in=oldest).update(state="REFUSED", task_id="", error_code="NOT_FOUND")
    client = Client()
    client.force_login(User.objects.get_or_create(username="outbox", is_staff=True, is_superuser=True)[0])
    client.get(f"{ENTRIES}{old.pk}/change/")  # The first request of a connection also reads the catalog.

    queries = {
        "list": "",
        "page 40": "p=40",
        "older entries": f"_before={old.pk}",
        "sorted by time": "o=-6",
        "sent entries": "state__exact=SENT",
        "refused entries": "state__exact=REFUSED",
        "result ID": f"q={reference_of(old.key)}",
        "key": f"q={old.key}",
        "task ID": f"q={old.task_id}",
        "task ID of a unique task": f"q={unique.task_id}",
        "text without a match": "q=nothing",
        "task ID without a match": f"q={int(datetime.now(UTC).timestamp() * 1000):012x}7{'0' * 19}",
    }
    for name, query in queries.items():
        yield Case(f"Outbox admin: {name}", partial(_count_listed, client, query))
    yield Case("Outbox admin: a unique call's page", lambda: client.get(f"{ENTRIES}{unique.pk}/change/").status_code)
    resend = {"action": "send_again", "index": 0, "select_across": 1, "_selected_action": refused.pk}
    yield Case(
        "Outbox admin: resend all refused", lambda: client.post(f"{ENTRIES}?state__exact=REFUSED", resend).status_code
    )
    OutboxEntry.objects.filter(pk__in=oldest).update(state="REFUSED")


def _count_listed(client: Client, query: str) -> int:
    page = client.get(f"{ENTRIES}?{query}")
    if page.status_code != 200:
        raise RuntimeError(f"{query} gave the status {page.status_code}")
    return page.content.count(b'name="_selected_action"')


def _fill() -> None:
    digest, time, analyze = _SQL[connection.vendor]
    with orbit_tables() as tables:
        tasks = f"SELECT CONCAT('listed:', task_id) AS name, task_id, created_at FROM {tables.prefix}orbit_task"
    with connection.cursor() as cursor:
        cursor.execute(
            f"INSERT INTO orbit_outbox_outboxentry ({connection.ops.quote_name('key')}, key_digest, request, state,"
            " attempts, next_attempt_at, task_id, error_code, error_message, created_at, updated_at)"
            f" SELECT name, {digest}, %s, 'SENT', 0, {time}, task_id, '', '', {time}, {time}"
            f" FROM ({tasks}) tasks ORDER BY task_id",
            [_REQUEST + "}"],
        )
        cursor.execute(f"{analyze} orbit_outbox_outboxentry")
