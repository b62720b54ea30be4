"""Both relays erase sensitive arguments from the outbox."""

from dataclasses import replace

import pytest
from django.utils import timezone

from orbit_sdk import Debounce, SubmitTask
from orbit_sdk.contract.outbox.erasures import erased
from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry
from orbit_sdk.contrib.django.outbox import entries as outbox
from orbit_sdk.contrib.django.outbox.controls import OutboxControl
from orbit_sdk.errors import ConfigError
from tasks_app.domain.recovery import lost_tasks
from tasks_app.domain.recovery.period import LostPeriod
from tasks_app.models import Task
from tests.support.sdk.relays import send as send
from tests.tasks_app import factories as f

pytestmark = pytest.mark.each_engine
TASK = SubmitTask("main", "h", {"link": "s3cret", "user": 1}, sensitive=True)


def kept(send) -> set[str]:
    send()
    OutboxCommand.objects.update(next_attempt_at=timezone.now())
    send()
    return {entry.key for entry in OutboxEntry.objects.all() if "s3cret" in entry.request}


def no_client():
    raise ConfigError("this process has no credentials")


def test_an_entry_is_erased_when_its_task_has_ended_and_still_detects_conflicts(send):
    outbox.add("sent", TASK)
    outbox.add("refused", replace(TASK, priority=-5))
    for key in ("superseded", "last"):
        outbox.add(key, replace(TASK, debounce=Debounce("k", 60)))
    assert kept(send) == {"sent", "refused", "last"}

    for key in ("sent", "refused", "last"):
        OutboxControl(outbox.reference_of(key), no_client).cancel(None)

    assert not kept(send) and not OutboxCommand.objects.exists()
    assert outbox.add("sent", replace(TASK, payload={"user": 1, "link": "s3cret"})).state == "SENT"
    for user in (2, 1.0, "1"):
        with pytest.raises(outbox.OutboxConflict, match="content: payload$"):
            outbox.add("sent", replace(TASK, payload={"link": "s3cret", "user": user}))


def test_a_recovery_keeps_the_option_and_does_not_run_an_erased_entry(transactional_db):
    tenant, request = f.make_tenant(), outbox.encode_request(TASK)
    requests = {"unfinished": request, "ended": erased(request)}
    entries = [lost_tasks.Entry(tenant.namespace_id, key, text, "", f.now()) for key, text in requests.items()]

    _, (failure,) = lost_tasks.recover(LostPeriod(ended_at=f.now(), token=f.now()), entries, dry_run=False)

    assert "'ended': its task had already ended" in failure
    assert Task.objects.get().is_sensitive
