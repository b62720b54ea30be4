"""Scenarios for the table of differences in docs/reference/celery.md."""

from celery import current_app
from django.db import transaction

from . import work
from .driver import ON_ORBIT, after, differ, done
from .journal import events_of


def _after_a_later_task(result):
    done(work.add.delay(0, 0))
    return result


@differ(celery=["FAILURE WorkerLostError", 1, 0], orbit=["FAILURE WorkerLostError", 1, 1])
def crash():
    result = after("errback", after("task_failure", work.crash.apply_async(link_error=work.errback.s())))
    return [result, *map(events_of(result).count, ("errback", "on_failure"))]


@differ(celery=["FAILURE TimeLimitExceeded", 2], orbit=["FAILURE TimeLimitExceeded", 1])
def hard_time_limit():
    result = work.gated.s(survives=True).apply_async(time_limit=5, link_error=work.errback.s())
    return [after("after_return", result), events_of(result).count("errback")]


@differ(celery=3, orbit="PENDING")
def delay_in_a_transaction_that_rolls_back():
    with transaction.atomic():
        result = work.add.delay(1, 2)
        transaction.set_rollback(True)
    return _after_a_later_task(result)


@differ(celery="REVOKED", orbit=3)
def revoke_in_a_transaction_that_rolls_back():
    call = work.add.s(1, 2)
    with transaction.atomic():
        current_app.control.revoke(call.freeze().id)
        transaction.set_rollback(True)
    current_app.control.ping(limit=1, timeout=100)
    return done(call.delay())


@differ(celery="TimeoutError", orbit="TransactionManagementError")
def waiting_in_the_sending_transaction():
    try:
        with transaction.atomic():
            work.throw.delay("Ignore").get(timeout=0.01, interval=0.01)
    except Exception as error:
        return type(error).__name__


@differ(celery="FAILURE NotRegistered", orbit="PENDING")
def unregistered_task():
    return _after_a_later_task(current_app.send_task("jobs.missing"))


@differ(celery=["REVOKED", "PENDING"], orbit=["REVOKED", "REVOKED"])
def expired_task_in_a_chain():
    result = (work.add.s(1, 2).set(expires=-1) | work.add.s(3)).delay()
    return [done(result.parent), result]


@differ(celery="PENDING", orbit="FAILURE Reject")
def requeue_without_acks_late():
    return after("task_postrun", work.throw.delay("Reject", requeue=True))


@differ(celery="RETRY", orbit="FAILURE TaskError")
def retry_that_sends_nothing():
    return after("task_postrun", work.throw.delay("Retry"))


@differ(celery="PENDING", orbit="FAILURE TaskError")
def forbidden_content():
    result = work.add.apply_async((1, 2), serializer="forbidden")
    return done(result) if ON_ORBIT else _after_a_later_task(result)
