"""Keeps what the calls of a task have in common, so that `enqueue()` derives and checks it once.

The task itself keeps it, because under ASGI each request has a new backend. `using()` returns a new task, which starts
without it.
"""

from orbit_sdk.contrib.django.compat import DjangoTask
from orbit_sdk.contrib.django.defining import submissions
from orbit_sdk.contrib.django.defining.options import HasOptions, checked_options_of
from orbit_sdk.contrib.django.defining.task import OrbitTask
from orbit_sdk.models.tasks import SubmitTask
from orbit_sdk.states import Policy
from orbit_sdk.tasks.calls import CallBuilder, Scope
from orbit_sdk.tasks.options import TaskOptions
lazy from orbit_sdk.tasks.submission_rules import check_submission

_DECIDING_SETTINGS = ("DEFAULTS", "TASK_OPTIONS", "MIDDLEWARE")


class Prepared:
    """A task's valid options under `settings`, and its latest builder and template. Threads share it."""

    def __init__(self, options: TaskOptions, settings: list[object]) -> None:
        self.options = options
        self.settings = settings
        self._latest: tuple[Policy | None, Scope, CallBuilder] | None = None
        self._valid_template: SubmitTask | None = None

    def builder(self, task: DjangoTask, policy: Policy | None, scope: Scope) -> CallBuilder:
        latest = self._latest
        if latest is not None and latest[:2] == (policy, scope):
            return latest[2]
        builder = submissions.call_builder(task, policy, self.options, scope)
        if task.run_after is None:  # Whether a start time is valid depends on the time of the call.
            self._latest = policy, scope, builder
        return builder

    def check(self, template: SubmitTask) -> None:
        """Raise ConfigError if Orbit would refuse the template."""
        if template is not self._valid_template:
            check_submission(template)
            self._valid_template = template


def prepared(task: DjangoTask, backend: HasOptions) -> Prepared:
    """Raises ConfigError if the task's options are invalid."""
    settings = [backend.options.get(name, {}) for name in _DECIDING_SETTINGS]
    kept: Prepared | None = getattr(task, "_prepared", None)
    if kept is None or kept.settings != settings:
        kept = Prepared(checked_options_of(task, backend), settings)
        if isinstance(task, OrbitTask):  # A task that was declared for another backend has no slot for it.
            object.__setattr__(task, "_prepared", kept)
    return kept
