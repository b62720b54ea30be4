"""Everything that relies on names or behavior that Celery does not document."""

import os
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from functools import cache, cached_property, partial
from typing import Any

from celery import Celery, Task, _state
from celery.app import annotations, trace
from celery.app.task import Context
from celery.backends.base import Backend
from celery.fixups.django import DjangoFixup
from celery.worker.request import Request

Around = Callable[[Callable[[], Any]], Any]  # gets the call of a task's function, and makes it or replaces it

_DEFAULT_CONTROL = "celery.app.control:Control"
_around: ContextVar[Around] = ContextVar("orbit_celery_around")


# -- Apps


def all_apps() -> list[Celery]:
    return list(_state._get_active_apps())


def current_app() -> Celery:
    return _state._get_current_app()


def replace_default_control(path: str) -> None:
    """Set the control class of the apps that exist and of those to come, unless they have their own."""
    Celery.control_cls = path
    for app in all_apps():
        if app.control_cls == _DEFAULT_CONTROL:
            app.control_cls = path
            vars(app).pop("control", None)


def choose_worker_class(path_for: Callable[[Celery], str | None]) -> None:
    """`celery worker` starts `app.Worker`. Unlike the app's other classes, that one has no setting."""

    def worker_class(app: Celery) -> Any:
        return app.subclass_with_self(path_for(app) or "celery.apps.worker:Worker")

    Celery.Worker = cached_property(worker_class)
    Celery.Worker.__set_name__(Celery, "Worker")


def import_tasks(app: Celery) -> None:
    """Import what a worker imports. Celery would also set Django up again, and run its system checks."""
    for one in all_apps():  # In Celery 5.3, a fixup also reacts to the imports of other apps.
        for fixup in _django_fixups(one):
            fixup.validate_models = lambda: None
    app.loader.import_default_modules()


def leave_connections_to_orbit() -> None:
    """Orbit resets the database connections between tasks, so Celery must leave them alone."""
    for one in all_apps():
        for fixup in _django_fixups(one):
            fixup.install = lambda: None


def prepare_tracing(app: Celery, hostname: str) -> None:
    trace.setup_worker_optimizations(app, hostname)


def set_up_child_logging(app: Celery, hostname: str) -> None:
    """A forked child has its worker's setup, unless the name of the log file contains the child's index."""
    path = os.environ.get("CELERY_LOG_FILE") or None
    if path and "%i" in path.lower():
        app.log.already_setup = False
    if not app.log.already_setup:
        redirect_level = os.environ.get("CELERY_LOG_REDIRECT_LEVEL")
        level = int(os.environ.get("CELERY_LOG_LEVEL") or 0)
        app.log.setup(level, path, bool(redirect_level), redirect_level, hostname=hostname)


def forbid_waiting_for_results() -> None:
    _state._set_task_join_will_block(True)


def _django_fixups(app: Celery) -> list[Any]:
    return [fixup.worker_fixup for fixup in app._fixups if isinstance(fixup, DjangoFixup)]


# -- Annotations


def remember_declared(attribute: str) -> None:
    """Keep the value that a task declares, which `task_annotations` would overwrite."""
    original = Task.annotate.__func__

    def annotate(kind: type[Task]) -> None:
        setattr(kind, f"_declared_{attribute}", getattr(kind, attribute, None))
        original(kind)

    Task.annotate = classmethod(annotate)


def values_of(task: Task, attribute: str) -> list[object]:
    """The values from the annotation "*", from the task's definition and from its own annotation, in that order."""
    for_all = annotations._first_match_any(task.app.annotations) or {}
    declared = getattr(task, f"_declared_{attribute}", getattr(task, attribute, None))
    for_task = annotations._first_match(task.app.annotations, task) or {}
    return [value for value in (for_all.get(attribute), declared, for_task.get(attribute)) if value is not None]


# -- Running a task


def run_tracer(request: Request, around: Around, *, is_start: bool) -> tuple[str | None, Any]:
    """Run a task with its hooks and signals. Unless it succeeded, return its state and its exception."""
    tracer = _tracer(request.task, request.hostname, is_start)
    reset_token = _around.set(around)
    try:
        traced = tracer(request.id, request.args, request.kwargs, request.request_dict)
    finally:
        _around.reset(reset_token)
    return (None, None) if traced.info is None else (traced.info.state, traced.info.retval)


@cache
def _tracer(task: Task, hostname: str, is_start: bool) -> Any:
    """A tracer keeps the function that it finds when it is built, so the task is changed only for that moment."""
    has_custom = trace.task_has_custom
    has_own_call = has_custom(task, "__call__")
    hidden = ("__call__",) if is_start else ("__call__", "before_start")

    def run(*args: object, **kwargs: object) -> object:
        return _around.get()(partial(task if has_own_call else task.run, *args, **kwargs))

    with (
        replaced(task, run=run),
        replaced(trace, task_has_custom=lambda one, name: name not in hidden and has_custom(one, name)),
    ):
        return trace.build_tracer(task.name, task, task.app.loader, hostname, app=task.app)


def context_of(request: Request) -> Context:
    """What a task sees as `self.request`."""
    return Context(request.request_dict, called_directly=False)


def ignores_result(request: Request) -> bool:
    of_call = request.request_dict.get("ignore_result")
    return bool(request.task.ignore_result if of_call is None else of_call)


def around_errbacks(backend: Backend, around: Around) -> AbstractContextManager[None]:
    original = backend._call_task_errbacks
    return replaced(backend, _call_task_errbacks=lambda *args: around(partial(original, *args)))


@contextmanager
def replaced(owner: object, **attributes: object) -> Iterator[None]:
    own = vars(owner)
    previous = {name: own[name] for name in attributes if name in own}
    own.update(attributes)
    try:
        yield
    finally:
        for name in attributes.keys() - previous.keys():
            own.pop(name, None)
        own.update(previous)
