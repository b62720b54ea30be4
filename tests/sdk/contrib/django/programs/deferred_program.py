"""A Django project whose tasks read deferred fields in difficult places: `deferred_program URL`."""

import dataclasses
import logging
import pickle
import sys
import threading
import unittest
from typing import Any
from unittest import mock

from django.conf import settings
from django.db import InterfaceError, connections

from orbit_sdk.testing import InMemoryOrbit
from orbit_sdk.worker.databases.django_connections import fresh_connections
from orbit_sdk.worker.handling.handlers import Handlers
from tests.sdk.contrib.django.programs.database_program import ALIAS, as_if_decorated, set_up

WAIT_SECONDS = 5
seen: list[Any] = []


def plain(context: Any) -> None:
    seen.append(context.task_result)


def reads(context: Any) -> None:
    seen.append(context.task_result)
    connections[ALIAS].force_debug_cursor = True  # as with DEBUG = True
    seen.append(context.task_result.task.queue_name)


def loses_its_connection(context: Any) -> None:
    seen.append(context.task_result)
    connections[ALIAS].ensure_connection()
    connections[ALIAS].connection.close()
    connections[ALIAS].cursor().execute("SELECT 1")


def loses_its_connection_like_psycopg2(context: Any) -> None:
    def closed(*arguments: Any) -> None:
        raise InterfaceError("connection already closed")

    seen.append(context.task_result)
    connections[ALIAS].execute_wrappers.append(closed)
    raise ValueError("the task's own error")


def fails_once(context: Any) -> None:
    seen.append(context.task_result)
    if context.attempt == 1:
        raise ValueError("first")


def add_queue_name(record: logging.LogRecord) -> bool:
    record.queue = seen[0].task.queue_name if seen else None
    return True


class DeferredChecks(unittest.TestCase):
    def run_task(self, function: Any) -> Any:
        """Enqueue the function with options of its own, run one attempt, and return the attempt's result."""
        from orbit_sdk.contrib.django import OrbitBackend, task
        from orbit_sdk.contrib.django.relay import Relay
        from orbit_sdk.contrib.django.worker.execution import register_task

        orbit, handlers = InMemoryOrbit(queues=["default", "other"]), Handlers()
        self.orbit, self.handlers = orbit, handlers
        defined = task(function, takes_context=True)
        register_task(handlers, defined, "default")
        seen.clear()
        defined.using(queue_name="other", retry=3).enqueue()
        Relay(orbit).run_once()

        def run_attempt() -> None:
            with fresh_connections():
                orbit.run_pending(handlers, limit=1)

        thread = threading.Thread(target=run_attempt, daemon=True)
        with mock.patch.object(OrbitBackend, "client", orbit):
            thread.start()
            thread.join(WAIT_SECONDS)
        self.assertFalse(thread.is_alive(), "the attempt hangs")
        return seen[0]

    def test_earlier_attempts_are_read_only_if_the_task_asks_for_them(self) -> None:
        from orbit_sdk.contrib.django import OrbitBackend

        first = self.run_task(fails_once)
        self.orbit.advance(60)
        with (
            mock.patch.object(OrbitBackend, "client", self.orbit),
            mock.patch.object(self.orbit, "task_attempts", wraps=self.orbit.task_attempts) as reads,
        ):
            self.orbit.run_pending(self.handlers)
            second = seen[1]
            self.assertEqual((second.status, reads.call_count), ("SUCCESSFUL", 0))
            self.assertEqual([error.exception_class_path for error in second.errors], ["builtins.ValueError"])
            self.assertLessEqual(second.started_at, first.started_at)
            self.assertEqual((second.enqueued_at, reads.call_count), (first.enqueued_at, 1))

    def test_a_task_that_lost_its_connection_is_known_to_be_retried(self) -> None:
        self.assertIs(self.run_task(loses_its_connection).metadata.get("will_retry"), True)

    def test_a_closed_connection_does_not_replace_the_error_of_the_task(self) -> None:
        result = self.run_task(loses_its_connection_like_psycopg2)
        self.assertEqual([error.exception_class_path for error in result.errors], ["builtins.ValueError"])

    def test_a_log_filter_may_read_a_field_while_it_is_being_loaded(self) -> None:
        logger = logging.getLogger("django.db.backends")
        logger.setLevel(logging.DEBUG)
        logger.addFilter(add_queue_name)
        self.addCleanup(logger.removeFilter, add_queue_name)
        self.run_task(reads)
        self.assertEqual(seen[1], "other")

    def test_dataclass_helpers_and_pickle_load_the_fields(self) -> None:
        self.assertEqual(dataclasses.asdict(self.run_task(plain))["task"]["queue_name"], "other")
        self.assertEqual(dataclasses.replace(self.run_task(plain).task, priority=1).retry, 3)
        result = self.run_task(plain)
        with as_if_decorated(plain):
            copied = pickle.loads(pickle.dumps(result))
        self.assertEqual((copied.task.queue_name, copied.task.retry), ("other", 3))


if __name__ == "__main__":
    set_up(sys.argv[1])
    settings.TASKS = {"default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "QUEUES": ["default", "other"]}}
    unittest.main(argv=[sys.argv[0], *sys.argv[2:]])
