"""Defining tasks: the decorators, `Task`, validation and the backend's feature flags."""

from dataclasses import FrozenInstanceError
from datetime import datetime
from unittest import TestCase

from library import tasks

from cases import InvalidTask, api
from orbit_sdk.contrib.django import task


def plain():
    return "plain"


@task(backend="dummy", retry=3)
def only_recorded():
    """On Django 6.1, DummyBackend can copy only a task that is a module attribute."""


class Definition(TestCase):
    def test_defaults(self):
        for defined in (tasks.echo, task(plain), task()(plain)):
            options = (defined.priority, defined.queue_name, defined.backend, defined.run_after, defined.takes_context)
            self.assertEqual(options, (0, "default", "default", None, False))
        self.assertEqual((tasks.echo.name, tasks.echo.module_path), ("echo", "library.tasks.echo"))

    def test_a_task_is_immutable_and_using_returns_a_copy(self):
        changed = tasks.second_try.using(priority=-7, queue_name="mail")

        self.assertEqual((changed.priority, changed.queue_name, changed.retry), (-7, "mail", 3))
        self.assertEqual((tasks.second_try.priority, tasks.second_try.queue_name), (0, "default"))
        with self.assertRaises(FrozenInstanceError):
            changed.priority = 1

    def test_invalid_options_are_refused(self):
        for options in ({"priority": 101}, {"priority": -101}, {"priority": 0.5}, {"queue_name": "x"}, {"retry": 0}):
            with self.subTest(options), self.assertRaises(InvalidTask):
                task(**options)(plain)
        with self.assertRaises(InvalidTask):
            tasks.echo.using(run_after=datetime.fromisoformat("2030-01-01T00:00"))
        for name in ("retries", "run_after"):
            with self.subTest(name), self.assertRaisesRegex(TypeError, name):
                task(**{name: 3})(plain)

    def test_invalid_functions_are_refused(self):
        with self.assertRaises(InvalidTask):
            task(lambda: None)
        with self.assertRaises(InvalidTask):
            task(takes_context=True)(plain)

    def test_the_backend_supports_every_feature(self):
        for feature in ("defer", "async_task", "get_result", "priority"):
            self.assertIs(getattr(api.default_task_backend, f"supports_{feature}"), True)

    def test_the_backends_for_tests_accept_orbits_options(self):
        for alias in ("immediate", "backport"):
            with self.subTest(alias):
                self.assertEqual(task(backend=alias, retry=3)(plain).using(key="k").enqueue().status, "SUCCESSFUL")
        self.assertEqual(only_recorded.using(key="k").enqueue().status, "READY")
        self.assertEqual(tasks.watched.using(backend="immediate").enqueue("change", []).status, "SUCCESSFUL")
