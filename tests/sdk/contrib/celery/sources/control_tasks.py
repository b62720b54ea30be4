# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F821
from concurrent.futures import ThreadPoolExecutor
from django.db.models import F
from django.test.utils import CaptureQueriesContext
from orbit_sdk.contrib.celery.storage import revocations
from orbit_sdk.contrib.celery.models import Revocation
from orbit_sdk.contrib.django import task
from tests.support.waiting import eventually

inspect = app.control.inspect


@task(queue_name="default")
def of_django():
    pass


@shared_task(name="one", time_limit=900)
def hold():
    time.sleep(600)


def stamped(call, **stamps):
    call.stamp(**stamps)
    return call


def pass_a_day(orbit):
    Revocation.objects.update(revoked_at=F("revoked_at") - 86400)
    Delivery.objects.update(origin_at=F("origin_at") - 86400)
    revocations.prune()
    orbit.advance(86400)
    orbit.run_pending()


def revoke_late_step():
    with in_test_case() as orbit:
        result = (echo.s(1).set(countdown=600) | echo.s().set(countdown=100_000) | echo.s()).delay()
        result.revoke()
        pass_a_day(orbit)
        pass_a_day(orbit)
        pass_a_day(orbit)
        seen = [result.parent.state, result.state]
        result.forget()
        again = echo.apply_async([1], task_id=result.id)
        orbit.run_pending()
        clear()
        revocations.prune()
        return [*seen, again.state, Revocation.objects.count()]


def revoke_now(*ids):
    with TestCase.captureOnCommitCallbacks(execute=True):
        app.control.revoke(ids)


def cancel_many(cancel, is_sent):
    announced = []

    def note(request, **_):
        announced.append(request.id)

    with in_test_case() as orbit:
        results = [app.send_task("missing") for _ in range(100)]
        last = (app.signature("missing") | echo.s()).delay()
        ids = [one.id for one in (*results, last.parent)]
        if is_sent:
            orbit.run_pending()
        signals.task_revoked.connect(note)
        with CaptureQueriesContext(connection) as queries:
            cancel(orbit, ids)
            orbit.run_pending()
        signals.task_revoked.disconnect(note)
        own = sum("orbit_celery" in one["sql"] or "orbit_outbox" in one["sql"] for one in queries)
        states = list({one.state for one in (*results, last)})
        return [own, channel().client.llen("celery"), states, sorted(announced) == sorted(ids)]


def follow_with_other_code():
    """Returns the number of unconfirmed endings after a synchronizer that lacks the task, and after one that has it."""
    from celery import Celery
    from orbit_sdk.contrib.celery.worker.synchronizer import Synchronizer
    from orbit_sdk.testing import orbit_in_memory

    with orbit_in_memory() as orbit:
        echo.delay(1)
        with mock.patch.object(Synchronizer, "catch_up"):
            orbit.run_pending()
        counts = []
        for code in (mock.Mock(spec=Celery, tasks={}), app):
            Synchronizer(code, orbit).catch_up()
            counts.append(len(orbit.store.endings["CELERY"]))
        return counts


def follow_between_outages():
    """Returns the number of unconfirmed endings before and after five rounds, none of which can read all tasks."""
    from contextlib import suppress

    from orbit_sdk import Unavailable
    from orbit_sdk.contrib.celery.worker import synchronizer
    from orbit_sdk.testing import orbit_in_memory
    from tests.support.sdk.outages import outage_after_reads

    with orbit_in_memory() as orbit, mock.patch.object(revocations, "BATCH_MIN", 100):  # A batch reads no task.
        results = [app.send_task("missing") for _ in range(30)]
        with mock.patch.object(synchronizer.Synchronizer, "catch_up"):
            orbit.run_pending()
        orbit.cancel_tasks(queue="celery")
        before = len(orbit.store.endings["CELERY"])
        for _ in range(5):
            with outage_after_reads(synchronizer, 12), suppress(Unavailable):
                synchronizer.Synchronizer(app, orbit).catch_up()
        after = len(orbit.store.endings["CELERY"])
        orbit.run_pending()
        return [before, after, list({one.state for one in results})]


@shared_task(bind=True)
def retry_once(self):
    if not self.request.retries:
        raise self.retry(countdown=5)
    return "retried"


def count_down_without_clock():
    """Returns the results of a retry and of a chain whose worker cannot read the database's clock."""
    from django.db import OperationalError

    from orbit_sdk.contrib.django.outbox import clock
    from orbit_sdk.testing import orbit_in_memory

    with orbit_in_memory() as orbit:
        results = [retry_once.delay(), (echo.s(0) | echo.si(1).set(countdown=5)).delay()]
        with mock.patch.object(clock, "now_seconds", side_effect=OperationalError("the database is down")):
            orbit.run_pending()
            try:
                echo.apply_async([1], countdown=5)
            except OperationalError as error:
                callers_error = str(error)
        orbit.advance(10)
        orbit.run_pending()
        return [*(str(one.result) for one in results), callers_error]


def purge_while_synchronizer_waits():
    from orbit_sdk.contrib.celery.worker.synchronizer import Synchronizer
    from orbit_sdk.contrib.django.relay import Relay
    from orbit_sdk.testing import InMemoryOrbit

    orbit = InMemoryOrbit(queues=["celery"])
    results = [app.send_task("missing") for _ in range(30)]
    Relay(orbit).run_once()
    orbit.cancel_tasks(queue="celery")

    def follow():
        try:
            Synchronizer(app, orbit).catch_up()
        finally:
            connection.close()

    with ThreadPoolExecutor() as pool, transaction.atomic():
        Delivery.objects.select_for_update().get(pk=Delivery.objects.order_by("pk")[15].pk)
        following = pool.submit(follow)
        eventually(lambda: channel().client.llen("celery") == 1, 120)
        count = revocations.purge("celery")
    following.result()
    return [count, list({one.state for one in results})]
