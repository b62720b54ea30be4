"""Enqueueing tasks and reading their results."""

from dataclasses import FrozenInstanceError
from datetime import timedelta
from functools import partial
from unittest import TestCase

from asgiref.sync import async_to_sync
from django.db import transaction
from django.utils import timezone
from library import tasks
from library.models import Note

from cases import api, ended, exceptions
from orbit_sdk import Debounce


class Enqueueing(TestCase):
    def test_a_new_result_is_ready(self):
        before = timezone.now()
        result = tasks.echo.enqueue((1, 2), name=b"x")

        self.assertIsInstance(result, api.TaskResult)
        self.assertLess(len(result.id), 64)
        self.assertEqual((result.status, result.is_finished, result.backend), ("READY", False, "default"))
        self.assertEqual((result.args, result.kwargs), ([[1, 2]], {"name": "x"}))
        self.assertEqual((result.started_at, result.last_attempted_at, result.finished_at), (None, None, None))
        self.assertEqual((result.attempts, result.worker_ids, result.errors), (0, [], []))
        self.assertLessEqual(before, result.enqueued_at)
        self.assertRaises(ValueError, getattr, result, "return_value")
        self.assertRaises(FrozenInstanceError, setattr, result, "status", "FAILED")

    def test_arguments_that_are_not_json_are_refused(self):
        self.assertRaises(TypeError, tasks.echo.enqueue, timezone.now())

    def test_options_are_read_back_and_run_after_is_respected(self):
        moment = timezone.now() + timedelta(seconds=0.5)
        result = ended(tasks.remind.using(run_after=moment, priority=-30).enqueue())

        self.assertEqual((result.task.run_after, result.task.priority, result.task.queue_name), (moment, -30, "mail"))
        self.assertLessEqual(moment, result.started_at)

    def test_only_the_last_call_of_a_debounced_burst_runs(self):
        echo = tasks.echo.using(fairness_key="aa", debounce=Debounce("burst", 0.01))
        with transaction.atomic():
            older, newer = echo.enqueue(1), echo.enqueue(2)

        self.assertEqual(ended(newer).return_value, [[2], {}])
        self.assertEqual(ended(older).status, "FAILED")
        self.assertEqual(echo.get_result(older.metadata["superseded_by"]).return_value, [[2], {}])

    def test_a_task_commits_with_its_transaction(self):
        with transaction.atomic():
            kept = tasks.read_notes.enqueue("committed")
            Note.objects.create(subject="committed", text="visible")
            with transaction.atomic():
                dropped = tasks.echo.enqueue()
                transaction.set_rollback(True)

        self.assertEqual(ended(kept).return_value, ["visible"])
        self.assertRaises(exceptions.TaskResultDoesNotExist, dropped.refresh)

    def test_enqueue_works_in_on_commit(self):
        results = []
        with transaction.atomic():
            transaction.on_commit(partial(lambda n: results.append(tasks.echo.enqueue(n)), 1))

        self.assertEqual(ended(results[0]).return_value, [[1], {}])

    def test_every_result_is_found_whatever_the_collation(self):
        with transaction.atomic():
            ids = [tasks.echo.using(key=f"many-{number}").enqueue().id for number in range(1000)]
            found = [tasks.echo.get_result(result_id).id for result_id in ids]
            transaction.set_rollback(True)

        self.assertEqual(found, ids)


class Results(TestCase):
    def test_a_result_is_a_snapshot_until_it_is_refreshed(self):
        result = tasks.echo.enqueue(1, b="ø\N{BOOKS}")
        ended(api.default_task_backend.get_result(result.id))
        self.assertEqual(result.status, "READY")

        result.refresh()

        self.assertEqual((result.status, result.is_finished, result.errors), ("SUCCESSFUL", True, []))
        self.assertEqual(result.return_value, [[1], {"b": "ø\N{BOOKS}"}])
        self.assertEqual((result.attempts, len(result.worker_ids)), (1, 1))
        self.assertTrue(result.enqueued_at <= result.started_at == result.last_attempted_at <= result.finished_at)

    def test_the_async_methods(self):
        result = async_to_sync(tasks.echo.aenqueue)(1)
        ended(async_to_sync(tasks.echo.aget_result)(result.id))
        async_to_sync(result.arefresh)()

        self.assertEqual(result.return_value, [[1], {}])
        self.assertRaises(exceptions.TaskResultMismatch, async_to_sync(tasks.give.aget_result), result.id)

    def test_wrong_ids(self):
        self.assertRaises(exceptions.TaskResultMismatch, tasks.give.get_result, tasks.echo.enqueue().id)
        for result_id in ("", "123", "0" * 32, "ø" * 32):
            self.assertRaises(exceptions.TaskResultDoesNotExist, tasks.echo.get_result, result_id)

    def test_the_context_describes_the_running_attempt(self):
        result = tasks.introspect.enqueue()
        expected = [1, result.id, "RUNNING", False, result.enqueued_at.isoformat()]

        self.assertEqual(ended(result).return_value, expected)

    def test_return_values_are_converted_to_json(self):
        keys, containers = tasks.give.enqueue("keys"), tasks.give.enqueue("containers")
        immediate = tasks.give.using(backend="immediate").enqueue("containers")

        self.assertEqual(ended(keys).return_value, {"1": "ok", "null": 2, "1.5": 3, "raw": 4})
        self.assertEqual(ended(containers).return_value, immediate.return_value)

    def test_an_exception_is_stored_with_its_class_and_traceback(self):
        expected = [
            (tasks.throw.enqueue("error"), LookupError),
            (tasks.throw.enqueue("exit"), SystemExit),
            (tasks.throw_async.enqueue(), LookupError),
        ]
        for result, kind in expected:
            (error,) = ended(result).errors
            self.assertEqual((result.status, result.is_finished, error.exception_class), ("FAILED", True, kind))
            self.assertIn("in throw", error.traceback)
            self.assertRaises(ValueError, getattr, result, "return_value")

    def test_each_failed_attempt_has_an_error(self):
        result = ended(tasks.second_try.enqueue())

        self.assertEqual((result.return_value, result.attempts), ([2, 1], 2))
        self.assertEqual([error.exception_class for error in result.errors], [LookupError])
        self.assertLess(result.started_at, result.last_attempted_at)
