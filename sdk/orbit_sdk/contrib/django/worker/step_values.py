"""Lets a step of a Django task return what the task itself can return, and the results of `enqueue()`.

Only the id, task and backend of such a result are recorded, because its arguments may be sensitive and its state
changes.
"""

from collections.abc import Mapping
from typing import Any

from orbit_sdk.contrib.django import compat
from orbit_sdk.contrib.django.defining.payloads import declared_task, known_task
from orbit_sdk.contrib.django.defining.task import copy_task
from orbit_sdk.contrib.django.results.building import new_result
from orbit_sdk.contrib.django.results.return_values import normalized
from orbit_sdk.encoding.jsoncodec import DEPTH_MAX
from orbit_sdk.worker.outcomes import Fail
from orbit_sdk.worker.workflows.journal import STEP_CHANGED
from orbit_sdk.worker.workflows.step_values import StepValues, invalid_result

_MARK = "$orbit.result"
# The results of backends that cannot fetch one again, such as ImmediateBackend.
_unreadable: dict[str, compat.TaskResult] = {}


class DjangoStepValues(StepValues):
    def store(self, value: object) -> object:
        return normalized(super().store(self._with_references(value, depth=1)))

    def restore(self, recorded: Any) -> object:
        return self._with_results(super().restore(recorded))

    def _with_references(self, value: object, depth: int) -> object:
        if isinstance(value, compat.TaskResult):
            if not value.task.get_backend().supports_get_result:
                _unreadable[value.id] = value
            return {_MARK: {"id": value.id, "task": value.task.module_path, "backend": value.backend}}
        if not isinstance(value, Mapping | list | tuple):
            return value
        if depth > DEPTH_MAX:
            raise invalid_result(self.step, f"it has more than {DEPTH_MAX} levels")
        if isinstance(value, Mapping):
            return {key: self._with_references(item, depth + 1) for key, item in value.items()}
        return [self._with_references(item, depth + 1) for item in value]

    def _with_results(self, value: Any) -> object:
        if type(value) in (list, tuple):
            return type(value)(map(self._with_results, value))
        if not isinstance(value, dict):
            return value
        if value.keys() == {_MARK}:
            return _unreadable.get(value[_MARK]["id"]) or self._result(value[_MARK])
        return {key: self._with_results(item) for key, item in value.items()}

    def _result(self, reference: Mapping[str, str]) -> compat.TaskResult:
        """Build the result without reading its task, which may have been pruned."""
        path, alias = reference["task"], reference["backend"]
        declared = declared_task(path) or known_task(path)
        if declared is None:
            problem = f"step {self.step!r} returned a result of the task {path}, which no longer exists"
            raise Fail(STEP_CHANGED, f"{problem}: if you renamed it, add that name to its aliases")
        task = copy_task(declared)
        object.__setattr__(task, "backend", alias)  # `using` would check the declared queue against that backend.
        return new_result(task, reference["id"], args=(), kwargs={}, alias=alias)
