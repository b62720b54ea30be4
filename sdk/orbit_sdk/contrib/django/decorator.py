"""Defines the `task` decorator, which accepts Orbit's options on every supported version of Django."""

from collections.abc import Callable
from typing import Any

from orbit_sdk.contrib.django import compat
from orbit_sdk.contrib.django.tasks import OrbitTask

_TEST_BACKEND_MODULES = frozenset(
    f"{package}.backends.{module}" for package in ("django.tasks", compat.BACKPORT) for module in ("immediate", "dummy")
)


def task(
    function: Callable[..., Any] | None = None,
    *,
    priority: int = 0,
    queue_name: str = "default",
    backend: str = "default",
    takes_context: bool = False,
    **options: Any,
) -> Any:
    """Define a Django task. Use it as `@task` or `@task(retry=3)`.

    It takes the arguments of Django's decorator, and Orbit's options `retry`, `key`, `resource_key` and `on_settled`
    (see `OrbitTask`). Django's ImmediateBackend and DummyBackend accept these options and ignore them.
    """
    if "run_after" in options:
        raise TypeError("run_after is not an option of @task. Set it for one call with .using(run_after=...).")

    def define(func: Callable[..., Any]) -> Any:
        return _task_class(compat.task_backends[backend])(
            func=func,
            priority=priority,
            queue_name=queue_name,
            backend=backend,
            takes_context=takes_context,
            run_after=None,
            **options,
        )

    return define if function is None else define(function)


def _task_class(backend: Any) -> Any:
    """Any other production backend keeps its own class, which refuses the options that it would not honour."""
    is_for_tests = type(backend).__module__ in _TEST_BACKEND_MODULES
    return OrbitTask if is_for_tests else backend.task_class
