"""Validates and merges the options of Django tasks and App tasks, and applies them to a submission."""

import inspect
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from datetime import UTC, datetime, timedelta
from functools import partial
from pkgutil import resolve_name
from typing import Any, Protocol, Self, TypedDict
from zoneinfo import ZoneInfo

from orbit_sdk.contract import limits
from orbit_sdk.encoding.names import checked_database, checked_duration, checked_name, reference_of, string_or_function
from orbit_sdk.encoding.signatures import signature_of
from orbit_sdk.encoding.wire import check_key
from orbit_sdk.errors import ConfigError, InvalidRequest
from orbit_sdk.models.debounce import Debounce, KeyFunction
from orbit_sdk.models.tasks import RetryPolicy, SequenceOnFailure, SubmitTask, checked_retry
from orbit_sdk.states import RetryMode
from orbit_sdk.tasks.celery_names import advice_on_option
from orbit_sdk.tasks.follow_ups import can_take_calls
from orbit_sdk.tasks.follow_ups import signature_of as task_signature  # leaves out the context parameter
from orbit_sdk.tasks.keys import KeyedCall, Tags, TagSources, checked_sources, tags_of
from orbit_sdk.tasks.parameters import NO_PARAMETERS, Parameters, parameters_of, read_decorators
from orbit_sdk.tasks.schedule_option import Schedule, checked_schedule, checked_time_zone
from orbit_sdk.worker.workflows.reconciling import AFTER_MS_MAX

Duration = float | timedelta
Key = str | KeyFunction

_MILLISECOND = timedelta(milliseconds=1)
TIMEOUT_MIN, TIMEOUT_MAX = timedelta(milliseconds=100), timedelta(days=1)
HORIZON = timedelta(milliseconds=limits.HORIZON_MS_MAX)


class NamedTask(Protocol):
    @property
    def name(self) -> str: ...


class CallOptions(TypedDict, total=False):
    retry: RetryPolicy | int | None
    timeout: Duration | None
    expires_in: Duration | None
    key: Key | None
    resource_key: Key | None
    fairness_key: Key | None
    debounce: Debounce | None
    unique: bool | Key | None
    sensitive: bool | None
    tags: Tags | None
    sequence_key: Key | None
    sequence_on_failure: SequenceOnFailure | None


class DefinitionOptions(CallOptions, total=False):
    retry_on: type[BaseException] | Collection[type[BaseException]] | None
    process: bool | None
    steps: bool | None
    step_retry: RetryPolicy | int | None
    atomic: bool | str | None
    reconcile: Callable[..., object] | str | None
    reconcile_after: Duration | None
    on_settled: NamedTask | str | None
    on_failure: NamedTask | str | None
    aliases: list[str] | tuple[str, ...] | None
    schedule: str | timedelta | Schedule | Sequence[Schedule] | None
    timezone: str | ZoneInfo | None
    ignore_in_keys: list[str] | tuple[str, ...] | None


@dataclass(frozen=True, kw_only=True)
class TaskOptions:
    retry: RetryPolicy | None = None
    retry_on: tuple[type[BaseException], ...] | None = None
    timeout: timedelta | None = None
    expires_in: timedelta | None = None
    key: Key | None = None
    resource_key: Key | None = None
    fairness_key: Key | None = None
    debounce: Debounce | None = None
    unique: bool | Key | None = None
    process: bool | None = None
    steps: bool | None = None
    on_settled: Any = None
    on_failure: Any = None
    aliases: tuple[str, ...] | None = None
    schedule: str | timedelta | tuple[Schedule, ...] | None = None
    timezone: str | None = None
    atomic: bool | str | None = None
    reconcile: Callable[..., object] | str | None = None
    reconcile_after: timedelta | None = None
    ignore_in_keys: tuple[str, ...] | None = None
    sensitive: bool | None = None
    step_retry: RetryPolicy | None = None
    tags: TagSources | None = None
    sequence_key: Key | None = None
    sequence_on_failure: SequenceOnFailure | None = None

    def __post_init__(self) -> None:
        for name, value in self.given().items():
            object.__setattr__(self, name, _CHECKS[name](value, name))

    @classmethod
    def of(cls, given: Mapping[str, Any], *, other_names: Iterable[str] = ()) -> Self:
        """Check a definition's options. An error also lists `other_names`, the options that the caller handles."""
        refuse_unknown(given, [*other_names, *NAMES])
        return cls(**given)

    @classmethod
    def of_call(cls, given: Mapping[str, Any], *, other_names: Iterable[str] = ()) -> Self:
        for name in given:
            if name in NAMES and name not in CALL_NAMES:
                raise ConfigError(
                    f"{name} cannot be set for one call, because workers read it from the task's definition"
                )
        refuse_unknown(given, [*other_names, *CALL_NAMES])
        return cls(**given)

    def given(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).items() if value is not None}

    def over(self, lower: TaskOptions) -> TaskOptions:
        """These options, with the values of `lower` for those that are not set."""
        return lower._with(self.given())

    def without(self, names: Collection[str]) -> TaskOptions:
        return self._with(dict.fromkeys(names))

    def with_tags(self, added: TagSources | None) -> TaskOptions:
        return self._with({"tags": checked_sources((*(self.tags or ()), *added), "tags")}) if added else self

    def _with(self, checked_values: Mapping[str, Any]) -> TaskOptions:
        """Return a copy with these values. Unlike `replace`, it skips the checks, which would slow every call."""
        if not checked_values:
            return self
        changed = object.__new__(TaskOptions)
        vars(changed).update(vars(self), **checked_values)
        return changed

    @property
    def retry_policy(self) -> RetryPolicy | None:
        # `steps` and `atomic` imply retries, because such a task must be safe to repeat.
        if self.retry:
            return self.retry
        return RetryPolicy.safe() if self.steps or self.atomic else None

    def check_for(self, function: Callable[..., Any], *, takes_context: bool) -> None:
        """Raise ConfigError if the options conflict with each other or with the task's function."""
        if self.retry_on is not None and self.retry_policy is None:
            raise ConfigError("retry_on needs retry: without it, the task is never retried")
        if self.step_retry is not None and not self.steps:
            raise ConfigError("step_retry needs steps=True")
        if self.timezone is not None and self.schedule is None:
            raise ConfigError("timezone needs schedule")
        if self.debounce is not None:
            self._check_expiry(self.debounce.wait)
        self._check_debounce()
        if self.process and self.steps:
            raise ConfigError("process cannot be combined with steps")
        if self.process and inspect.iscoroutinefunction(function):
            raise ConfigError("process cannot be used with an async function")
        self._check_outcome_options(function, takes_context=takes_context)
        read_decorators(function, takes_context=takes_context)
        if isinstance(self.schedule, str | timedelta):
            _check_needs_no_arguments(function, takes_context=takes_context)

    @property
    def named_schedules(self) -> tuple[Schedule, ...]:
        return self.schedule if isinstance(self.schedule, tuple) else ()

    def check_for_schedule(self, schedule: Schedule) -> None:
        if self.key is not None:
            problem = "key, because each run has its own"
        elif self.debounce is not None:
            problem = "debounce, because it sets the start time itself"
        elif self.sensitive and (schedule.args or schedule.kwargs):
            problem = "sensitive arguments, because it keeps them"
        else:
            return
        raise ConfigError(f"a schedule cannot have {problem}. Schedule another task that enqueues this one")

    def _check_debounce(self) -> None:
        if self.sequence_key is not None and self.debounce is not None:
            raise ConfigError("sequence_key cannot be combined with debounce: one runs every call, the other the last")
        if self.unique and self.debounce is not None:
            raise ConfigError("unique cannot be combined with debounce: one keeps the first call, the other the last")

    def _check_outcome_options(self, function: Callable[..., Any], *, takes_context: bool) -> None:
        if self.atomic and self.steps:
            raise ConfigError("atomic cannot be combined with steps: pass atomic=True to each step that needs it")
        if self.atomic and inspect.iscoroutinefunction(function):
            raise ConfigError("atomic cannot be used with an async function")
        if self.atomic and self.reconcile is not None:
            raise ConfigError("atomic cannot be combined with reconcile: the database decides the task's outcome")
        self._refuse_unreachable_reconcile()
        if self.reconcile_after is not None and self.reconcile is None:
            raise ConfigError("reconcile_after needs reconcile")
        if callable(self.reconcile):  # A path may name a function that is not defined yet.
            self.load_reconcile(function, takes_context=takes_context)

    def _refuse_unreachable_reconcile(self) -> None:
        """Raise ConfigError if `reconcile` would never be called, because a crash leads to a retry instead."""
        if self.reconcile is None:
            return
        policy = self.retry_policy
        if policy is not None and policy.mode == RetryMode.SAFE:
            raise ConfigError(
                f"reconcile cannot be combined with {'steps' if self.steps else 'retry'}: after a crash, the task "
                "would run again without asking. To have both, pass reconcile to a step with once=True, "
                "or use retry=RetryPolicy.on_request()"
            )

    def load_reconcile(self, function: Callable[..., Any], *, takes_context: bool) -> Callable[..., object] | None:
        if self.reconcile is None:
            return None
        try:
            candidate = resolve_name(self.reconcile) if isinstance(self.reconcile, str) else self.reconcile
        except (ImportError, AttributeError, ValueError) as error:
            raise ConfigError(f"reconcile: {self.reconcile!r} cannot be imported: {error}") from error
        reconcile = _plain_function(candidate, "reconcile")
        task_arguments = task_signature(function, takes_context=takes_context)
        reconcile_signature = signature_of(reconcile)
        if not can_take_calls(task_arguments, reconcile_signature):
            raise ConfigError(
                f"reconcile must accept the task's arguments {task_arguments}, but it takes {reconcile_signature}"
            )
        return reconcile

    def apply(
        self,
        submission: SubmitTask,
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        parameters: Parameters = NO_PARAMETERS,
    ) -> SubmitTask:
        """Return `submission` with the options that Orbit enforces."""
        # `check_for` has made these two checks, but a call can set `debounce`, `unique`, `sequence_key` and `retry`.
        self._check_debounce()
        self._refuse_unreachable_reconcile()
        if self.debounce is not None and (submission.available_at is not None or submission.delay_ms is not None):
            raise ConfigError("debounce sets the task's start time, so it cannot be combined with delay or run_after")
        if self.expires_in is not None:
            self._check_expiry(self._start_delay(submission))
        call = self._call(args, kwargs, parameters)
        values = {name: value for name, value in self.given().items() if name in MEMBER_BY_OPTION}
        values |= {name: call.key(values[name], name) for name in KEY_OPTIONS if name in values}
        values |= {
            "retry": self.retry_policy,
            "debounce": self._debounce_for(call),
            "unique": self._unique_key_for(call),
            "sensitive": self.sensitive or None,
            "tags": self.tags_for(args, kwargs, parameters) or None,
        }
        if self.sequence_key is None:
            # A task can declare `sequence_on_failure`, and let each call choose its sequence, or none.
            values.pop("sequence_on_failure", None)
        members = {MEMBER_BY_OPTION[name]: _as_member(value) for name, value in values.items() if value is not None}
        return replace(submission, **members) if members else submission

    def key_for(
        self, args: Sequence[Any], kwargs: Mapping[str, Any], parameters: Parameters = NO_PARAMETERS
    ) -> str | None:
        if self.key is None:
            return None
        return self._call(args, kwargs, parameters).key(self.key, "key", _idempotency_key)

    def tags_for(self, args: Sequence[Any], kwargs: Mapping[str, Any], parameters: Parameters) -> tuple[str, ...]:
        return tags_of(self.tags, self._call(args, kwargs, parameters)) if self.tags else ()

    def _debounce_for(self, call: KeyedCall) -> Debounce | None:
        if self.debounce is None or not callable(self.debounce.key):
            return self.debounce
        return replace(self.debounce, key=self._hashed_if_sensitive(call.result_of(self.debounce.key, "debounce.key")))

    def _unique_key_for(self, call: KeyedCall) -> str | None:
        if callable(self.unique):
            return self._hashed_if_sensitive(call.result_of(self.unique, "unique"))
        if self.unique is True:
            return call.digest()
        return self.unique or None

    def _hashed_if_sensitive(self, key: str) -> str:
        """Hash a key that was derived from a sensitive task's arguments.

        Only debounce keys and unique keys are hashed. Other tasks and operators must be able to name the others.
        """
        return f"key:{reference_of(key)}" if self.sensitive else key

    def _call(self, args: Sequence[Any], kwargs: Mapping[str, Any], parameters: Parameters) -> KeyedCall:
        return KeyedCall(parameters, args, kwargs, self.ignore_in_keys or ())

    @property
    def depends_on_arguments(self) -> bool:
        return self.unique is True or bool(self.key_functions)

    def keys_that_need_arguments(self, parameters: Parameters) -> list[str]:
        """Return the options whose key functions cannot be called for a call without arguments."""
        call = self._call(args=(), kwargs={}, parameters=parameters)
        return [name for name, function in self.key_functions if call.arguments_for(function) is None]

    @property
    def key_functions(self) -> list[tuple[str, Callable[..., object]]]:
        debounce_key = None if self.debounce is None else self.debounce.key
        keys = {name: getattr(self, name) for name in (*KEY_OPTIONS, "unique")} | {"debounce.key": debounce_key}
        tags = [("tags", source) for source in self.tags or () if callable(source)]
        return [*((name, key) for name, key in keys.items() if callable(key)), *tags]

    def _start_delay(self, submission: SubmitTask) -> timedelta:
        if self.debounce is not None:
            return self.debounce.wait
        if submission.available_at is not None:
            return submission.available_at - datetime.now(UTC)
        return (submission.delay_ms or 0) * _MILLISECOND

    def _check_expiry(self, wait: timedelta) -> None:
        # Orbit would refuse a task that expires before its start, but an outbox's caller would not get that error.
        if self.expires_in is not None and self.expires_in <= wait:
            raise ConfigError(
                f"expires_in ({self.expires_in.total_seconds():g} seconds) includes the wait for the task's start "
                f"time, so it must be longer than that wait ({round(wait.total_seconds(), 3):.10g} seconds)"
            )


def cleared_by(given: Mapping[str, object]) -> tuple[str, ...]:
    """Return the options that a call turns off. None keeps the task's value, except in `debounce=None`."""
    return ("debounce",) if "debounce" in given and given["debounce"] is None else ()


def refuse_unknown(given: Iterable[object], known: Sequence[str]) -> None:
    unknown = [name for name in given if name not in known]
    if unknown:
        advice = "".join(advice_on_option(name, known) for name in unknown)
        names = ", ".join(map(repr, unknown))
        raise UnknownOption(f"unknown option {names}. Valid options are {', '.join(known)}{advice}")


class UnknownOption(ConfigError, TypeError):
    """Also a TypeError, which Python raises for any other unexpected keyword argument."""


def _check_needs_no_arguments(function: Callable[..., Any], *, takes_context: bool) -> None:
    try:
        parameters = parameters_of(function, takes_context=takes_context)
        if parameters.differ_from_signature:  # A decorator supplies or adds arguments.
            parameters.check(args=(), keywords=())
        else:
            context = [None] if takes_context else []
            signature_of(function).bind(*context)
    except TypeError as error:
        raise ConfigError(
            f"schedule needs a function that can be called without arguments: {error}. "
            "To pass some, use Schedule(name, when, args=[...])"
        ) from None


def _as_member(value: Any) -> Any:
    return round(value.total_seconds() * 1000) if isinstance(value, timedelta) else value


def _exception_classes(value: object, name: str) -> tuple[type[BaseException], ...]:
    classes = tuple(value) if isinstance(value, list | tuple | set | frozenset) else (value,)
    if not all(isinstance(item, type) and issubclass(item, BaseException) for item in classes):
        raise ConfigError(f"{name} must be an exception class or a tuple of exception classes, not {value!r}")
    return classes


def _idempotency_key(value: Any, name: str) -> str:
    try:
        return check_key(value)
    except InvalidRequest as error:
        raise ConfigError(f"{name} {error.reason}, not {value!r}") from None


def _debounce(value: object, name: str) -> Debounce:
    if not isinstance(value, Debounce):
        raise ConfigError(f"{name} must be a Debounce(key, wait), not {value!r}")
    return value


def _unique(value: object, name: str) -> object:
    if not (isinstance(value, bool | str) or callable(value)):
        raise ConfigError(f"{name} must be True, False, a string or a function that returns one, not {value!r}")
    return value if isinstance(value, bool) else string_or_function(checked_name, value, name)


def _halt_or_continue(value: object, name: str) -> object:
    if value not in ("halt", "continue"):
        raise ConfigError(f'{name} must be "halt" or "continue", not {value!r}')
    return value


def _boolean(value: object, name: str) -> bool:
    if value not in (True, False):
        raise ConfigError(f"{name} must be True or False, not {value!r}")
    return bool(value)


def _is_task(value: object) -> bool:
    return hasattr(value, "enqueue") or hasattr(value, "apply_async")


def _task_or_name(value: object, name: str) -> object:
    if not (isinstance(value, str) or _is_task(value)):
        raise ConfigError(f"{name} must be a task or the name of a task, not {value!r}")
    return value


def _function_or_path(value: object, name: str) -> object:
    return value if isinstance(value, str) and value else _plain_function(value, name)


def _plain_function(value: object, name: str) -> Callable[..., object]:
    # The class is tested instead of the value, because a plain function may have an attribute such as `enqueue`.
    if _is_task(type(value)):
        raise ConfigError(f"{name} must be a plain function, not a task: remove the task decorator from that function")
    if not callable(value) or inspect.isclass(value):
        raise ConfigError(f"{name} must be a function or its dotted path, not {value!r}")
    return value


def _names(value: object, name: str) -> tuple[str, ...]:
    if not isinstance(value, list | tuple):
        raise ConfigError(f"{name} must be a list of task names, not {value!r}")
    return tuple(dict.fromkeys(checked_name(task_name, f"each name in {name}") for task_name in value))


def _keywords(value: object, name: str) -> tuple[str, ...]:
    if not isinstance(value, list | tuple) or not all(
        isinstance(keyword, str) and keyword.isidentifier() for keyword in value
    ):
        raise ConfigError(f"{name} must be a list of the names of keyword arguments, not {value!r}")
    return tuple(value)


NAMES = tuple(member.name for member in fields(TaskOptions))
CALL_NAMES = tuple(CallOptions.__annotations__)
KEY_OPTIONS = ("resource_key", "fairness_key", "sequence_key")
KEY_MEMBERS = (*KEY_OPTIONS, "unique_key")  # These get the prefix of the program's current tenant.
_RENAMED = {"timeout": "attempt_timeout_ms", "expires_in": "expires_in_ms", "unique": "unique_key"}
# A *member* is a field of `SubmitTask`. The idempotency key is sent beside the submission.
MEMBER_BY_OPTION = {name: _RENAMED.get(name, name) for name in CALL_NAMES if name != "key"}

# Each check takes the option's value and name, and returns the form to store.
_CHECKS: dict[str, Callable[[Any, str], Any]] = {
    "retry": checked_retry,
    "retry_on": _exception_classes,
    "timeout": partial(checked_duration, TIMEOUT_MIN, TIMEOUT_MAX),
    "expires_in": partial(checked_duration, _MILLISECOND, HORIZON),
    "key": partial(string_or_function, _idempotency_key),
    **dict.fromkeys(KEY_OPTIONS, partial(string_or_function, checked_name)),
    "debounce": _debounce,
    "unique": _unique,
    "tags": checked_sources,
    "sequence_on_failure": _halt_or_continue,
    "ignore_in_keys": _keywords,
    "process": _boolean,
    "steps": _boolean,
    "step_retry": checked_retry,
    "sensitive": _boolean,
    "atomic": checked_database,
    "reconcile": _function_or_path,
    "reconcile_after": partial(checked_duration, timedelta(0), AFTER_MS_MAX * _MILLISECOND),
    "on_settled": _task_or_name,
    "on_failure": _task_or_name,
    "aliases": _names,
    "schedule": checked_schedule,
    "timezone": checked_time_zone,
}
