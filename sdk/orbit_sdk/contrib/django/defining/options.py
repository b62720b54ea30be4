"""Merges a Django task's options with `DEFAULTS`, for all tasks, and `TASK_OPTIONS`, by task name or pattern."""

from collections import ChainMap
from collections.abc import Iterable, Iterator, Mapping
from fnmatch import fnmatchcase
from inspect import iscoroutinefunction
from typing import Any, Protocol

from orbit_sdk.contrib.django.compat import DjangoTask
from orbit_sdk.errors import ConfigError
from orbit_sdk.models.tasks import RetryPolicy
from orbit_sdk.states import RetryMode
from orbit_sdk.tasks.options import NAMES, TaskOptions

# Two tasks with the same key or alias could not be told apart.
_ONLY_FOR_ONE_TASK = ("key", "aliases")
_NOT_IN_DEFAULTS = (*_ONLY_FOR_ONE_TASK, "schedule", "on_settled", "on_failure", "reconcile")
_WITHOUT_RETRIES = TaskOptions(retry=RetryPolicy.never())
_WITH_LISTED_RETRIES = TaskOptions(retry=RetryPolicy.on_request())


class HasOptions(Protocol):
    options: dict[str, Any]


class InvalidSetting(ConfigError):
    """`DEFAULTS` or `TASK_OPTIONS` is invalid, whichever task it is applied to."""


def options_of(task: DjangoTask, backend: HasOptions | None = None) -> TaskOptions:
    """Return the options in effect. The decorator and `using()` override `TASK_OPTIONS`, which overrides `DEFAULTS`."""
    settings = (backend or task.get_backend()).options
    options = _before_defaults(task, settings)
    if "DEFAULTS" in settings:
        options = _with_defaults(options, _defaults(settings), task)
    # Only an OrbitTask has these attributes, which `using()` sets.
    return options.without(getattr(task, "_cleared", ())).with_tags(getattr(task, "_added_tags", ()))


def retry_on_applies_on_request(task: DjangoTask, backend: HasOptions) -> bool:
    """Whether the task keeps its `retry_on` in a call with `using(retry=RetryPolicy.on_request())`.

    A `retry_on` from `DEFAULTS` is normally meant for tasks that are safe to repeat, so it is kept only if `DEFAULTS`
    has that policy too.
    """
    settings = backend.options
    return _before_defaults(task, settings).retry_on is not None or _retries_on_request(_defaults(settings))


def _before_defaults(task: DjangoTask, settings: Mapping[str, Any]) -> TaskOptions:
    options = own_options(task)
    for pattern in _matching_patterns(settings, task.module_path):
        options = options.over(_options_for_pattern(settings, pattern))
    return options


def own_options(task: DjangoTask) -> TaskOptions:
    # A task of another backend lacks these attributes.
    return TaskOptions(**{name: getattr(task, name, None) for name in NAMES})


def checked_options_of(task: DjangoTask, backend: HasOptions | None = None) -> TaskOptions:
    options = options_of(task, backend)
    options.check_for(task.func, takes_context=task.takes_context)
    return options


def setting_errors(settings: Mapping[str, Any]) -> Iterator[InvalidSetting]:
    patterns: list[str] = []
    try:
        patterns = _patterns(settings)
    except InvalidSetting as error:
        yield error
    try:
        _defaults(settings)
    except InvalidSetting as error:
        yield error
    for pattern in patterns:
        try:
            _options_for_pattern(settings, pattern)
        except InvalidSetting as error:
            yield error


def unused_patterns(settings: Mapping[str, Any], paths: Iterable[str]) -> list[str]:
    used = {pattern for path in paths for pattern in _matching_patterns(settings, path)}
    return [pattern for pattern in _patterns(settings) if pattern not in used]


def _with_defaults(options: TaskOptions, defaults: TaskOptions, task: DjangoTask) -> TaskOptions:
    """Complete the options. A default that conflicts with another option, or needs one that is not set, is left out."""
    usable = defaults.given()
    if not usable:
        return options
    # This is a live view, so a dropped default no longer counts for later rules.
    merged = ChainMap(options.given(), usable)
    is_async = iscoroutinefunction(task.func)
    if options.process or options.atomic or options.reconcile is not None:
        usable.pop("steps", None)
    has_steps = merged.get("steps")
    if not has_steps:
        usable.pop("step_retry", None)
    if has_steps or options.reconcile is not None or is_async:
        usable.pop("atomic", None)
    if options.reconcile is None:
        usable.pop("reconcile_after", None)
    elif not _retries_on_request(defaults):
        usable.pop("retry", None)  # With retries, a crash would repeat the task without asking `reconcile`.
    if options.unique or options.sequence_key is not None:
        usable.pop("debounce", None)
    if options.debounce is not None:
        usable.pop("unique", None)
        usable.pop("sequence_key", None)
    can_be_retried = merged.get("retry") or has_steps or options.atomic
    if not can_be_retried:
        usable.pop("retry_on", None)
    if _retries_on_request(options) and not _retries_on_request(defaults):
        usable.pop("retry_on", None)  # The default list is meant for tasks that are safe to repeat, unlike this one.
    if options.schedule is None:
        usable.pop("timezone", None)
    if has_steps or is_async:
        usable.pop("process", None)
    completed = options.over(defaults.without(defaults.given().keys() - usable.keys()))
    if completed.atomic and not can_be_retried:
        # A task's own `atomic` says that it is safe to repeat. A default also covers those that charge a card.
        return completed.over(_WITHOUT_RETRIES if options.retry_on is None else _WITH_LISTED_RETRIES)
    return completed


def _retries_on_request(options: TaskOptions) -> bool:
    return options.retry is not None and options.retry.mode == RetryMode.ON_REQUEST


def _matching_patterns(settings: Mapping[str, Any], path: str) -> list[str]:
    """Return the matching patterns by precedence: the exact name, then the longest. Of equal ones, the first wins."""
    matching = [pattern for pattern in _patterns(settings) if fnmatchcase(path, pattern)]
    return sorted(matching, key=lambda pattern: (pattern != path, -len(pattern)))


def _patterns(settings: Mapping[str, Any]) -> list[str]:
    by_pattern = settings.get("TASK_OPTIONS", {})
    if not isinstance(by_pattern, Mapping) or not all(isinstance(pattern, str) for pattern in by_pattern):
        raise InvalidSetting(
            f"TASK_OPTIONS must be a dict that maps task names or patterns to options, not {by_pattern!r}"
        )
    return list(by_pattern)


def _defaults(settings: Mapping[str, Any]) -> TaskOptions:
    return _read(settings.get("DEFAULTS", {}), "DEFAULTS", refused=_NOT_IN_DEFAULTS)


def _options_for_pattern(settings: Mapping[str, Any], pattern: str) -> TaskOptions:
    has_wildcard = not set(pattern).isdisjoint("*?[")
    refused = _ONLY_FOR_ONE_TASK if has_wildcard else ()
    return _read(settings["TASK_OPTIONS"][pattern], f"TASK_OPTIONS[{pattern!r}]", refused=refused)


def _read(given: object, place: str, *, refused: tuple[str, ...]) -> TaskOptions:
    if not isinstance(given, Mapping):
        raise InvalidSetting(f"{place} must be a dict of task options, not {given!r}")
    for name in refused:
        if name in given:
            raise InvalidSetting(
                f"{place}: {name} cannot be set here. Set it in TASK_OPTIONS under the task's full name"
            )
    try:
        return TaskOptions.of(given)
    except ConfigError as error:
        raise InvalidSetting(f"{place}: {error}") from None
