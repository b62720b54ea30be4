"""Signals, Django's log lines, and packages that import the backport."""

from unittest import TestCase

import django_tasks
from django.db import transaction
from django_tasks import exceptions as backport_exceptions
from library import tasks

from cases import ended, log_of_tasks, notes


class Signals(TestCase):
    def test_task_finished_has_the_status_that_orbit_stores(self):
        expected = [
            (tasks.echo.enqueue(), "SUCCESSFUL"),
            *((tasks.give.enqueue(name), "FAILED") for name in ("object", "binary", "clash", "large")),
            *((tasks.throw.enqueue(name), "FAILED") for name in ("error", "exit", "fail", "retry")),
            *((tasks.throw.enqueue(name), "RUNNING") for name in ("unknown", "group")),
        ]
        for result, status in expected:
            with self.subTest(result.args):
                self.assertEqual(ended(result).status, status)
                self.assertCountEqual(notes(result.id), ["enqueued READY", "started RUNNING", f"finished {status}"])

    def test_task_finished_says_whether_a_retry_follows(self):
        retried, final = (tasks.throw.using(retry=2).enqueue(name) for name in ("retry", "fail"))

        self.assertEqual(self.endings(retried), ["finished FAILED, will retry", "finished FAILED"])
        self.assertEqual(self.endings(final), ["finished FAILED"])

    def endings(self, result):
        return [text for text in notes(ended(result).id) if text.startswith("finished")]

    def test_receivers_do_not_change_the_outcome(self):
        for trouble in ("error", "query", "exit", "unknown", "change"):
            with self.subTest(trouble):
                with transaction.atomic():
                    result = tasks.watched.enqueue(trouble, [1])
                self.assertEqual((ended(result).return_value, result.attempts), ([1], 1))

    def test_a_task_that_is_not_named_after_its_function_runs(self):
        result = ended(tasks.catalogue_later.enqueue())

        self.assertEqual(result.return_value, "catalogued")
        self.assertIn("finished SUCCESSFUL", notes(result.id))

    def test_django_logs_each_outcome(self):
        good, bad = tasks.echo.enqueue(), tasks.throw.enqueue("error")
        ended(good)
        ended(bad)

        log = log_of_tasks()
        self.assertIn(f"INFO Task id={good.id} path=library.tasks.echo state=SUCCESSFUL\n", log)
        self.assertIn(f"ERROR Task id={bad.id} path=library.tasks.throw state=FAILED\nTraceback", log)


class Backport(TestCase):
    def test_its_tasks_run_and_its_signals_are_sent_once(self):
        result = ended(tasks.of_a_package.enqueue())

        self.assertEqual((result.status, result.return_value), (django_tasks.TaskResultStatus.SUCCESSFUL, "indexed"))
        self.assertCountEqual(notes(f"package {result.id}"), ["READY", "RUNNING", "SUCCESSFUL"])

    def test_its_exceptions_are_raised(self):
        package_task, backend = tasks.of_a_package, django_tasks.default_task_backend

        self.assertRaises(backport_exceptions.InvalidTaskError, package_task.using, queue_name="missing")
        self.assertRaises(backport_exceptions.TaskResultDoesNotExist, backend.get_result, "0" * 32)
        self.assertRaises(backport_exceptions.TaskResultMismatch, package_task.get_result, tasks.echo.enqueue().id)
