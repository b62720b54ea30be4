"""App settings. An out-of-range value raises an error when the App is created; it is never clamped."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Self

from orbit_sdk.contract import limits
from orbit_sdk.credentials import Credentials
from orbit_sdk.encoding.names import checked_integer, checked_name
from orbit_sdk.errors import ConfigError
from orbit_sdk.states import PRIORITY_RANGES, Policy


class Priority:
    """Named priorities. Any integer from −9 to 9 is valid, and a larger value is more urgent."""

    LOW: Final = -5
    NORMAL: Final = 0
    HIGH: Final = 5
    CRITICAL: Final = 9


@dataclass(frozen=True)
class QueueConfig:
    """Settings for one queue.

    `weight` (1 to 100) sets the queue's share among tasks of equal priority. It never overrides a higher priority.
    `default_priority` (alias: `priority`) applies to tasks that do not set their own.
    """

    weight: int = 1
    default_priority: int | None = None
    priority: int | None = None

    def __post_init__(self) -> None:
        priority = self.priority if self.default_priority is None else self.default_priority
        if self.priority is not None and self.priority != priority:
            raise ConfigError("QueueConfig.priority is an alias of default_priority: set only one of them")
        object.__setattr__(self, "default_priority", priority)
        object.__setattr__(self, "priority", priority)


@dataclass(frozen=True)
class Config:
    """An App's connection settings and defaults.

    If `credentials` is None, they are read from the environment on first use.

    A task's priority is the first one set among: the call, the task, `QueueConfig.default_priority` and
    `default_priority`. If none is set, the server uses the default of the queue or namespace.

    `drain_timeout` is in seconds. `normal_reserved_slots` (STRICT namespaces) is the number of worker slots reserved
    for tasks with priority 0 or lower.

    `submit_seconds` is how long a submission with an unknown outcome is retried, with the same key, before the error is
    raised. Use 0 to disable these retries.

    With `outbox` (Django only), tasks are written to the project's database in the current transaction, instead of
    being sent directly.

    `schedule_source` is the name under which the app owns the plans of its scheduled tasks.

    `middleware` lists context managers, or their dotted paths, that wrap each attempt. The first is the outermost.

    With `late_results`, a task that succeeds after its lease has expired does not stay UNKNOWN.
    """

    credentials: Credentials | None = None
    queues: Mapping[str, QueueConfig] = field(default_factory=dict)
    default_queue: str = "default"
    default_priority: int | None = None
    concurrency: int = 10
    drain_timeout: float = 30.0
    normal_reserved_slots: int = 0
    submit_seconds: float = 30.0
    outbox: bool = False
    schedule_source: str | None = None
    middleware: Sequence[Any] = ()
    late_results: bool = True

    @classmethod
    def from_env(cls, **settings: Any) -> Self:
        """Return these settings with credentials read from the environment now. Raises ConfigError."""
        return cls(Credentials.from_env(), **settings)

    @property
    def policy(self) -> Policy | None:
        """The namespace's policy, as far as it is known without contacting the server."""
        return None if self.credentials is None else self.credentials.policy

    def check(self) -> None:
        """Raise ConfigError for the first invalid setting."""
        checked_name(self.default_queue, "Config.default_queue")
        self.checked_priority(self.default_priority, "Config.default_priority")
        if type(self.concurrency) is not int or not 1 <= self.concurrency <= limits.CAPACITY_MAX:
            raise ConfigError(f"Config.concurrency must be an integer from 1 to {limits.CAPACITY_MAX}")
        if type(self.normal_reserved_slots) is not int or self.normal_reserved_slots < 0:
            raise ConfigError("Config.normal_reserved_slots must be a non-negative integer")
        if self.normal_reserved_slots and self.policy is Policy.AGED:
            raise ConfigError("Config.normal_reserved_slots requires a STRICT namespace")
        _check_seconds(self.submit_seconds, "Config.submit_seconds")
        _check_seconds(self.drain_timeout, "Config.drain_timeout")
        _check_boolean(self.outbox, "Config.outbox")
        if type(self.late_results) is not bool:
            raise ConfigError(f"Config.late_results must be True or False, not {self.late_results!r}")
        if self.schedule_source is not None:
            checked_name(self.schedule_source, "Config.schedule_source")
        if not isinstance(self.middleware, list | tuple):  # Its items are imported when a worker starts.
            raise ConfigError(f"Config.middleware must be a list, not {self.middleware!r}")
        if not isinstance(self.queues, Mapping):
            raise ConfigError("Config.queues must be a dict that maps queue names to QueueConfig objects")
        for name, queue in self.queues.items():
            checked_name(name, "a queue's name")
            if not isinstance(queue, QueueConfig):
                raise ConfigError(f"Config.queues[{name!r}] must be a QueueConfig")
            lowest, highest = limits.QUEUE_WEIGHT_MIN, limits.QUEUE_WEIGHT_MAX
            if type(queue.weight) is not int or not lowest <= queue.weight <= highest:
                raise ConfigError(f"the weight of queue {name!r} must be an integer from {lowest} to {highest}")
            self.checked_priority(queue.default_priority, f"the default_priority of queue {name!r}")
            if self.policy is Policy.AGED and (queue.weight != 1 or queue.default_priority is not None):
                raise ConfigError(f"queue {name!r}: weights and default priorities need a STRICT namespace")

    def checked_priority(self, priority: object, what: str) -> int | None:
        """Return `priority` if it is None or in range. Otherwise, raise ConfigError."""
        lowest, highest = PRIORITY_RANGES[self.policy or Policy.STRICT]
        return None if priority is None else checked_integer(priority, what, lowest, highest)

    def resolve_priority(self, *, call: int | None, task: int | None, queue: str) -> int | None:
        """The first priority that is set, in this order: the call's, the task's, the queue's, `default_priority`."""
        queue_priority = self.queues[queue].default_priority if queue in self.queues else None
        candidates = (call, task, queue_priority, self.default_priority)
        return next((priority for priority in candidates if priority is not None), None)


def _check_seconds(value: Any, what: str) -> None:
    try:
        is_valid = value >= 0
    except TypeError:
        raise ConfigError(f"{what} must be a number of seconds, not {value!r}") from None
    if not is_valid:
        raise ConfigError(f"{what} must not be negative")


def _check_boolean(value: object, what: str) -> None:
    """Refuse text such as "false" from an environment variable, which Python would treat as true."""
    if isinstance(value, str) and value and value.strip().lower() not in ("1", "true", "yes", "on"):
        raise ConfigError(f"{what} must be True or False, not the string {value!r}")
