"""A tag on a fifth of the tasks, through the HTTP API, which the command line also uses, and in the admin site."""

import sys
from collections.abc import Iterator
from functools import partial

from django.contrib.auth.models import User
from django.test import Client
from django.urls import reverse

from bench.admin_pages.growth import Case, _large_tag
from bench.admin_pages.growth._large_tag import JOB_HANDLER, LARGE_TAG, SMALL_TAG
from tasks_app.databases.transactions import run_transaction
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.tenants.credentials import issue_credential
from tasks_app.states import Action


def cases() -> Iterator[Case]:
    tagged = _large_tag.add()
    rights = {"namespace_id": tagged.namespace_id, "actions": Action.values, "queue_ids": None}
    token = run_transaction(lambda tx: issue_credential(tx, actor=SYSTEM, expires_in_seconds=3600, **rights)).token
    api = Client(headers={"Authorization": f"Bearer {token}"})
    for tag in (SMALL_TAG, LARGE_TAG):
        for query in ("state=RUNNING", "state=READY", "state=FAILED", f"handler={JOB_HANDLER}"):
            yield Case(f"GET /v1/tasks?tag={tag}&{query[:13]}", partial(_listed, api, f"/v1/tasks?tag={tag}&{query}"))
        for action in ("cancel", "run-now"):
            yield Case(f"POST /v1/tasks:{action}, {tag}", partial(_matched, api, action, tag))
    yield Case(f"GET /v1/tasks?tag={LARGE_TAG}", partial(_listed, api, f"/v1/tasks?tag={LARGE_TAG}"))

    defaults = {"is_staff": True, "is_superuser": True, "password": "!"}
    site = Client()
    site.force_login(User.objects.get_or_create(username="bench-superuser", defaults=defaults)[0])
    tasks = reverse("admin:tasks_app_task_changelist")
    for parameter in ("q", "tag"):
        # Not READY: that tab also counts the backlog, which grows with the example week.
        for more in ("", "&state__exact=RUNNING", f"&handler_name={JOB_HANDLER}"):
            query = f"?{parameter}={LARGE_TAG}"
            yield Case(f"Task list, {query}{more[:21]}", partial(_shown, site, f"{tasks}{query}{more}"))
    cancel = f"{reverse('admin:tasks_app_bulk', args=['cancel'])}?tag={LARGE_TAG}"
    yield Case(f"Cancel all that match, ?tag={LARGE_TAG}", lambda: site.get(cancel, secure=True).status_code)


def _listed(api: Client, address: str) -> int:
    """Returns the number of tasks on the first page, with the pages that a search has ended early."""
    count, cursor = 0, ""
    while True:
        page = api.get(f"{address}&limit=20{cursor}", secure=True).json()["data"]
        count += len(page["items"])
        if count >= 20 or not page.get("next_cursor"):
            return count
        cursor = f"&cursor={page['next_cursor']}"


def _matched(api: Client, action: str, tag: str) -> int:
    count, body = 0, {"tag": tag, "dry_run": True}
    while True:
        page = api.post(f"/v1/tasks:{action}", body, content_type="application/json", secure=True).json()["data"]
        count += page["matched"]
        if not page.get("next_cursor"):
            return count
        body["cursor"] = page["next_cursor"]


def _shown(site: Client, address: str) -> int:
    response = site.get(address, secure=True)
    if response.status_code != 200:
        sys.exit(f"{address} returned status {response.status_code}")
    return len(response.context_data["cl"].result_list)
