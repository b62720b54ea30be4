# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F821

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context

from celery import chain  # noqa: F401

from orbit_sdk.contrib.django import task as django_task
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.testing import orbit_in_memory

receipts = []
ids_for_caller = set()


@shared_task(bind=True)
def send_receipt(self, value):
    receipts.append((value, self.request.id))


CALLS = {
    "delay": lambda attempt: send_receipt.delay(attempt),
    "countdown": lambda attempt: send_receipt.apply_async([attempt], countdown=attempt),
    "by name": lambda attempt: app.send_task(send_receipt.name, [attempt]),
    "own id": lambda attempt: send_receipt.apply_async([attempt], task_id="receipt-7"),
    "chain": lambda attempt: (send_receipt.si(attempt) | send_receipt.si(attempt) | send_receipt.si(0)).delay(),
    "group": lambda attempt: group(send_receipt.si(value) for value in (attempt, attempt, 0)).delay(),
    "chord": lambda attempt: chord([send_receipt.si(attempt), send_receipt.si(attempt)])(send_receipt.si(0)),
    "canvas": lambda attempt: (group(send_receipt.si(attempt), send_receipt.si(attempt)) | send_receipt.si(0)).delay(),
    "nested": lambda attempt: (send_receipt.si(0) | group(send_receipt.si(attempt), send_receipt.si(attempt))).delay(),
    "branch": lambda attempt: ThreadPoolExecutor(1).submit(copy_context().run, CALLS["chord"], 1).result(),
    "interrupted": lambda attempt: send_after_failure(attempt),
}


def send_after_failure(attempt):
    """The first attempt fails to send the second member of a chord."""
    priority = "invalid" if attempt == 1 else 0
    with suppress(Exception):
        return chord([send_receipt.si(1), send_receipt.si(1).set(priority=priority)])(send_receipt.si(0))


def task_ids(result):
    if result is None:
        return set()
    own = set().union(*map(task_ids, result.results)) if hasattr(result, "results") else {result.id}
    return own | task_ids(result.parent)


@django_task(takes_context=True, steps=True)
def sleeping(context, call, varies):
    ids_for_caller.update(task_ids(CALLS[call](context.attempt if varies or call == "interrupted" else 1)))
    for number in range(3):
        context.sleep(f"pause {number}", 60)


def run_workflow(call, prunes=False, varies=False):
    """Return the values that the receipts got, and whether the workflow always got the IDs of those that ran."""
    receipts.clear()
    ids_for_caller.clear()
    with orbit_in_memory() as orbit:
        result = sleeping.enqueue(call, varies)
        for _ in range(6):
            orbit.run_pending()
            orbit.advance(100)
            if prunes:
                OutboxEntry.objects.all().delete()
        error = orbit.get_task(result.id).error
    if error is not None:
        return [[value for value, _ in receipts], error.code]
    return [[value for value, _ in receipts], ids_for_caller == {task_id for _, task_id in receipts}]


@shared_task(orbit={"unique": True, "tags": ["reminder"]})
def unique_reminder():
    receipts.append(("reminder", None))


@shared_task(orbit={"tags": ["reminder"]})
def plain_reminder():
    receipts.append(("reminder", None))


reminders = []


def remind(how, attempt):
    if how == "revoke" and reminders:
        reminders.pop().revoke()
    elif how != "revoke":
        reminding.get_backend().cancel_all(tag="reminder")
    reminders.append((unique_reminder if how == "unique" else plain_reminder).apply_async(countdown=1000))
    if attempt == 1:
        raise ValueError


@django_task(takes_context=True, steps=True)
def reminding(context, how):
    try:
        context.step("remind", remind, how, context.attempt)
        context.sleep("pause", 60)
        send_receipt.delay("shipped")
    finally:
        if context.attempt > 1:
            send_receipt.delay("closed")


def run_reminding(how):
    receipts.clear()
    reminders.clear()
    with orbit_in_memory() as orbit:
        reminding.enqueue(how)
        for _ in range(15):
            orbit.run_pending()
            orbit.advance(100)
    return [value for value, _ in receipts]


stored_rows = []


@shared_task
def store_rows(rows):
    stored_rows.append(rows)


def batches():
    batch = []
    for number in range(4):
        batch.append(number)
        if len(batch) == 2:
            yield batch
            batch.clear()


def send_batches(source):
    eval(source).delay()


def stored_by(source, in_workflow):
    stored_rows.clear()
    workflow = django_task(steps=True)(send_batches)
    with orbit_in_memory() as orbit:
        (workflow.enqueue if in_workflow else send_batches)(source)
        orbit.run_pending()
    return sorted(stored_rows)


@shared_task(bind=True, orbit={"atomic": True})
def send_in_atomic_task(self, source):
    eval(source)


def refusal_of(source, sender=send_in_atomic_task):
    stored_rows.clear()
    with orbit_in_memory() as orbit:
        result = sender.delay(source)
        orbit.run_pending()
    return [result.state, "outside the atomic transaction" in str(result.result), stored_rows]


def in_pool(function, *args):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(function, *args)


async def in_coroutine(function, *args):
    function(*args)


@shared_task(bind=True, orbit={"atomic": "ledger"})
def send_in_ledger(self, source):
    eval(source)


def refusal_in_ledger(source):
    if not connections["ledger"].introspection.table_names():
        with connections["ledger"].schema_editor() as editor:
            editor.create_model(apps.get_model("orbit_outbox.CompletionRecord"))
    return refusal_of(source, send_in_ledger)
