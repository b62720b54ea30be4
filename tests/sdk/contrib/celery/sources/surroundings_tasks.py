# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F401, F821
import unittest
from contextlib import ExitStack
from celery.contrib.testing.worker import start_worker
from django.test import SimpleTestCase
from django.utils.functional import SimpleLazyObject


@shared_task(orbit={"unique": True})
def rebuild(number):
    pass


@shared_task(orbit={"unique": "index"})
def reindex(number):
    pass


def key(task, **headers):
    return sent(task.apply_async([1], headers=headers))[0]["unique_key"]


def while_holding(acquire, function):
    with ExitStack() as stack:
        for _ in range(3 * app.conf.broker_pool_limit):
            stack.enter_context(acquire())
        return function()


def report_of(base, function):
    result = unittest.TestResult()
    unittest.TestSuite([type("Case", (base,), {"runTest": lambda self: function()})()]).run(result)
    return "".join(text for _, text in result.errors + result.failures)


def without_table(function):
    table = Delivery._meta.db_table
    connection.cursor().execute(f"ALTER TABLE {table} RENAME TO missing")
    try:
        return report_of(unittest.TestCase, function)
    finally:
        connection.cursor().execute(f"ALTER TABLE missing RENAME TO {table}")


def send_in_loop_while_writing():
    add_workers()
    with mock.patch.dict(connection.settings_dict["OPTIONS"], timeout=0):
        in_loop(echo.s(1).delay)


def warnings_of_adoption():
    from orbit_sdk.contrib.celery.internals import adopt_shared_tasks

    app.finalize()
    with warnings.catch_warnings(record=True, action="always") as caught:
        adopt_shared_tasks(app)
    return [str(one.message) for one in caught]


def with_second_app(broker):
    second = Celery("second", broker=broker, set_as_current=False)
    task = second.task(name=broker, shared=False, orbit={"resource_key": "own"})(echo.run)
    second.finalize()
    with TestCase().assertLogs("orbit_sdk.celery") as log:
        echo.delay(1)
    [warning] = [str(one) for one in run_checks() if one.id == "orbit_celery.W007"]
    return warning, log.output[0], [one["resource_key"] for one in sent(task.delay(1))]
