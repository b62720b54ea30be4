"""Defines every `ORBIT_…` setting: name, type, default, unit, range, and whether it is a secret.

`load(environ)` gives one frozen `Configuration`, or raises `ConfigurationError` with everything that is wrong at once.
Django is not imported here. The rest of the code reads `django.conf.settings.ORBIT` and never `os.environ`.
"""

from __future__ import annotations

import dataclasses
import difflib
import socket
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from operator import attrgetter
from pathlib import Path
from typing import Any, Final

from orbit_project.config import setting_values as values
from orbit_project.config.database_urls import DatabaseUrl, parse_database_url
from orbit_project.config.setting_text import HIDDEN, InvalidValue, trimmed
from orbit_project.config.setting_values import Address, Kind, Network, OutboxPlace
from tasks_app import limits

PREFIX: Final = "ORBIT_"
# Read by clients, tests, examples and benchmarks, which may share a shell with a server.
FOREIGN_NAMES: Final = frozenset({"ORBIT_URL", "ORBIT_TOKEN", "ORBIT_CREDENTIALS_FILE"})
FOREIGN_PREFIXES: Final = ("ORBIT_TEST_", "ORBIT_EXAMPLE_", "ORBIT_BENCH_")

NODE_ID_LENGTH_MAX: Final = 64
PROCESSES_MAX: Final = 99
PROCESS_LENGTH: Final = len(f"/{PROCESSES_MAX}")  # of the suffix in the node id of one process
LOOPBACK_HOSTS: Final = ("127.0.0.1", "localhost", "[::1]")
HOUR_MS: Final = 3_600_000
# Created only in debug mode: a node without its database setting must not accept tasks into a new, empty file.
DEFAULT_DATABASE_FILE: Final = "var/orbit.sqlite3"
DEFAULT_DATABASE_URL: Final = f"sqlite:///{DEFAULT_DATABASE_FILE}"
# Good enough on a loopback address, where ORBIT_DEBUG is allowed; `make run` makes a private one.
DEBUG_SECRET_KEY: Final = "orbit-debug-only-key-that-everybody-can-read-in-the-source"  # noqa: S105


class ConfigurationError(Exception):
    """The environment does not describe a server that may start. The message has one line for each problem."""


def _problem(name: str, expected: str, found: str) -> str:
    return f"{name}: expected {expected}; found {found}"


@dataclass(frozen=True, slots=True)
class Variable:
    """One variable as an operator sees it. `default` is written as it would stand in the environment, None if unset."""

    kind: Kind
    default: str | None
    meaning: str
    unit: str
    secret: bool
    default_note: str  # shown instead of a default that depends on other things
    name: str
    attribute: str

    @property
    def default_text(self) -> str:
        return self.default_note or ("none" if self.default is None else self.default)

    def problem(self, text: str, error: ValueError) -> str:
        """What to report of a text that cannot be parsed."""
        expected = self.kind.expected + (f" ({self.unit})" if self.unit else "")
        found = f"{len(text)} characters (not shown)" if self.secret else self.kind.found(text)
        problem = _problem(self.name, expected, found)
        if len(text.splitlines()) > 1:
            return f"{problem}. The value contains a line break: check the file's quotes and line endings."
        # Other errors come from libraries, whose messages may quote a secret.
        return f"{problem}. {error}" if isinstance(error, InvalidValue) else problem


def _setting(
    kind: Kind, default: str | None, meaning: str, *, unit: str = "", secret: bool = False, default_note: str = ""
) -> Any:
    """A field of `Configuration` and the variable that it is read from, which has the field's name."""
    variable = partial(Variable, kind, default, meaning, unit, secret, default_note)
    return dataclasses.field(metadata={"variable": variable})


def _ms(default: int, low: int, high: int, meaning: str) -> Any:
    return _setting(values.integer(low, high), str(default), meaning, unit="ms")


def _count(default: int, low: int, high: int, meaning: str) -> Any:
    return _setting(values.integer(low, high), str(default), meaning)


def _days(default: int, low: int, meaning: str) -> Any:
    return _setting(values.integer(low, 36_500), str(default), meaning, unit="days")


@dataclass(frozen=True)
class Configuration:
    """The settings of one process. `lease_ms` is `ORBIT_LEASE_MS`, and `retain_tasks_days` is `ORBIT_RETAIN_TASKS`;
    None means "not set"."""

    database_url: DatabaseUrl = _setting(
        values.DATABASE_URL,
        None,
        "The database. A relative SQLite path is relative to the project directory",
        default_note=f"`{DEFAULT_DATABASE_URL}` if that file exists or in debug, else required",
    )
    accept_relaxed_durability: bool = _setting(
        values.BOOLEAN, "0", "Allows a MySQL or MariaDB server that can lose recent commits in a crash"
    )
    secret_key: str = _setting(
        values.text(32, 512),
        None,
        "Signs cursors, sessions and login links. Must be the same on every node",
        secret=True,
        default_note="none; a fixed one in debug",
    )
    debug: bool = _setting(
        values.BOOLEAN, "0", "Development mode. Needs a loopback address. Never use it in production"
    )
    http_addr: Address = _setting(
        values.ADDRESS, "127.0.0.1:8080", "The address on which the node serves HTTP and WebSockets"
    )
    allowed_hosts: tuple[str, ...] = _setting(
        values.HOST_LIST,
        None,
        "The accepted values of the Host header, like Django's ALLOWED_HOSTS",
        default_note="loopback names when bound to loopback, else required",
    )
    trusted_proxies: tuple[Network, ...] = _setting(
        values.NETWORK_LIST, None, "Proxies whose X-Forwarded-For and X-Forwarded-Proto headers are trusted"
    )
    ws_origins: tuple[str, ...] = _setting(values.ORIGIN_LIST, None, "Browser origins that may open WebSockets")
    node_id: str = _setting(
        values.printable(NODE_ID_LENGTH_MAX),
        None,
        "The node's name in worker sessions, operation intents and logs. Must be unique and stable across restarts",
        default_note="host name + bind address",
    )
    node_addr: Address | None = _setting(values.ADDRESS, None, "The TCP address on which storage nodes connect")
    upstream_url: str | None = _setting(values.WEB_URL, None, "The service that operations are submitted to")
    upstream_token: str | None = _setting(
        values.text(1, 4096), None, "Bearer token for ORBIT_UPSTREAM_URL", secret=True
    )
    upstream_timeout_ms: int = _ms(10_000, 100, 300_000, "Timeout of one request to ORBIT_UPSTREAM_URL")
    notify_url: str | None = _setting(
        values.WEBHOOK_URL, None, "The webhook that is notified when an operation changes"
    )
    webhook_networks: tuple[Network, ...] = _setting(
        values.NETWORK_LIST, None, "Private networks that task webhooks may call. Public addresses are always allowed"
    )
    outboxes: tuple[OutboxPlace, ...] = _setting(
        values.OUTBOX_LIST, None, "Django project databases whose outboxes this node relays (maintenance role)"
    )
    channel_layer_url: str | None = _setting(values.IGNORED, None, "Ignored. Orbit does not use a channel layer")
    reservation_ms: int = _ms(
        10_000, 100, HOUR_MS, "Time for a worker to start a reserved task before it is queued again"
    )
    lease_ms: int = _ms(30_000, 300, 24 * HOUR_MS, "How long a running task's lease lasts unless its worker renews it")
    scan_cycle_ms: int = _ms(1_000, 10, 60_000, "Interval at which the node polls for tasks for its idle workers")
    finish_grace_ms: int = _ms(5_000, 0, 600_000, "Time to report a result after the deadline or attempt timeout")
    max_losses: int = _count(3, 1, 100, "Number of expired leases after which a retryable task fails with WORKER_LOST")
    claim_pool: int = _count(4, 1, 64, "Maximum concurrent claims (transactions that reserve tasks) per node")
    claims_per_cycle: int = _count(
        4, 1, 1_000, "Maximum claims per worker connection and scan cycle (see ORBIT_CLAIM_PACING)"
    )
    claim_batch: int = _count(32, 1, 1_000, "Maximum number of tasks that one claim reserves")
    claim_pending: int = _count(128, 1, 10_000, "Maximum number of waiting and running claim requests per node")
    claim_pacing: str = _setting(
        values.choice("work", "literal"),
        "work",
        "Which claims count toward ORBIT_CLAIMS_PER_CYCLE. work: only speculative claims, made with no sign of a "
        "ready task. literal: all claims",
    )
    max_connections: int = _count(128, 1, 10_000, "Maximum number of worker connections per node")
    hello_timeout_ms: int = _ms(5_000, 100, 60_000, "Time for a new worker connection to send its hello message")
    silence_timeout_ms: int = _ms(
        30_000, 1_000, HOUR_MS, "Time without incoming data after which a worker connection is closed"
    )
    yield_min_delta: int = _count(1, 1, 18, "Priority difference at which a reserved task yields to a more urgent one")
    yield_delay_ms: int = _ms(100, 0, 60_000, "Delay before a task that yielded can be reserved again")
    max_yields: int = _count(100, 1, 1_000_000, "Maximum number of times that one task yields")
    starvation_alert_ms: int = _ms(
        600_000, 1_000, 31 * 24 * HOUR_MS, "Queue wait above which a priority is reported as starving"
    )
    api_pool: int = _count(8, 1, 256, "Threads for HTTP requests. Each has a database connection")
    control_pool: int = _count(
        4, 1, 64, "Threads for workers' start, renew and finish messages. Each has a database connection"
    )
    batch_budget_ms: int = _ms(8_000, 100, 25_000, "Time limit for processing one batch submission")
    auth_failures_per_minute: int = _count(
        20, 1, 100_000, "Failed authentications per address and minute before 429 responses"
    )
    retain_tasks_days: int = _days(30, 1, "How long finished tasks and their attempts are kept")
    retain_dead_letters_days: int = _days(90, 1, "How long failed tasks are kept unless replayed or dismissed")
    retain_events_days: int = _days(30, 1, "How long events are kept")
    retain_task_logs_days: int = _days(7, 0, "How long task logs are kept. With 0, workers send no logs")
    retain_receipts_days: int = _days(90, limits.IDEMPOTENCY_DAYS, "How long idempotency keys are kept")
    retain_audit_days: int = _days(400, 1, "How long audit log entries are kept")
    retain_reports_days: int = _days(30, 1, "How long receipts for storage node reports are kept")
    log_format: str = _setting(
        values.choice("console", "json"), None, "The format of log lines", default_note="console in debug, else json"
    )
    log_level: str = _setting(
        values.choice("DEBUG", "INFO", "WARNING", "ERROR", aliases={"warn": "WARNING"}),
        "INFO",
        "The lowest level that is logged",
    )
    metrics_token: str | None = _setting(
        values.text(16, 512),
        None,
        "Bearer token for /metrics, required except for direct loopback requests",
        secret=True,
    )
    # What the environment set, by attribute.
    given: Mapping[str, Any] = dataclasses.field(default_factory=dict, compare=False, repr=False)

    def bound_to(self, address: Address) -> Configuration:
        """This configuration for a node that listens elsewhere (`--bind`): node id and allowed hosts follow the address
        unless they were set. Raises ConfigurationError if the new address needs something that was not set."""
        return _complete(self.given, http_addr=address, database_url=self.database_url)

    def describe(self) -> list[dict[str, Any]]:
        """Every setting as `manage.py orbit_settings` shows it. Of secrets it says only whether they are set."""
        return [_described(variable, self) for variable in VARIABLES]


VARIABLES: Final[tuple[Variable, ...]] = tuple(
    field.metadata["variable"](name=PREFIX + field.name.removesuffix("_days").upper(), attribute=field.name)
    for field in dataclasses.fields(Configuration)
    if field.metadata
)
BY_NAME: Final = {variable.name: variable for variable in VARIABLES}


@dataclass(frozen=True, slots=True)
class Relation:
    """A rule between settings: the variable to blame, and what must hold, in words and as a test."""

    name: str
    expected: str
    holds: Callable[[Configuration], bool]
    found: Callable[[Configuration], str]


def _less(name: str, than: str) -> Relation:
    lower, upper = attrgetter(BY_NAME[name].attribute), attrgetter(BY_NAME[than].attribute)
    return Relation(name, f"less than {than}", lambda c: lower(c) < upper(c), lambda c: f"{lower(c)} and {upper(c)}")


SILENT_PINGS_MIN: Final = 3

RELATIONS: Final[tuple[Relation, ...]] = (
    _less("ORBIT_SCAN_CYCLE_MS", than="ORBIT_RESERVATION_MS"),
    _less("ORBIT_RESERVATION_MS", than="ORBIT_LEASE_MS"),
    _less("ORBIT_FINISH_GRACE_MS", than="ORBIT_LEASE_MS"),
    Relation(
        "ORBIT_SILENCE_TIMEOUT_MS",
        f"at least {SILENT_PINGS_MIN} pings of {limits.PING_SECONDS} s",
        lambda c: c.silence_timeout_ms >= SILENT_PINGS_MIN * limits.PING_SECONDS * 1000,
        lambda c: str(c.silence_timeout_ms),
    ),
    _less("ORBIT_HELLO_TIMEOUT_MS", than="ORBIT_SILENCE_TIMEOUT_MS"),
    Relation(
        "ORBIT_CLAIM_POOL",
        "at most ORBIT_CLAIM_PENDING",
        lambda c: c.claim_pool <= c.claim_pending,
        lambda c: f"{c.claim_pool} and {c.claim_pending}",
    ),
    Relation(
        "ORBIT_DEBUG",
        "0 where ORBIT_HTTP_ADDR is not a loopback address",
        lambda c: not c.debug or c.http_addr.is_loopback,
        lambda c: f"1 and {c.http_addr}",
    ),
    Relation(
        "ORBIT_UPSTREAM_TOKEN",
        "ORBIT_UPSTREAM_URL set beside it",
        lambda c: c.upstream_token is None or c.upstream_url is not None,
        lambda c: "no ORBIT_UPSTREAM_URL",
    ),
)


def load(environ: Mapping[str, str], *, base: Path | None = None) -> Configuration:
    """The configuration that the environment describes. `base` is where the default SQLite file is looked for.

    Raises ConfigurationError naming every wrong value, unknown `ORBIT_…` name and broken relation.
    """
    problems = list(_unknown_names(environ))
    # The first name in a file may carry the file's byte order mark. A name that is written exactly takes precedence.
    texts = {trimmed(name): text for name, text in environ.items()} | dict(environ)
    given: dict[str, Any] = {}
    for variable in VARIABLES:
        text = variable.kind.clean(texts.get(variable.name, ""))
        if not text:
            continue  # `ORBIT_NODE_ADDR=` in a compose file means "not set"
        try:
            given[variable.attribute] = variable.kind.parse(text)
        except ValueError as error:
            problems.append(variable.problem(text, error))
    if problems:
        raise ConfigurationError("\n".join(problems))
    if "database_url" not in given and base is not None and (base / DEFAULT_DATABASE_FILE).is_file():
        return _complete(given, database_url=parse_database_url(DEFAULT_DATABASE_URL))
    return _complete(given)


def _complete(given: Mapping[str, Any], **overrides: Any) -> Configuration:
    """Add the defaults, and check that nothing required is missing and that the relations hold."""
    fixed = {one.attribute: one.kind.unset if one.default is None else one.kind.parse(one.default) for one in VARIABLES}
    known = {**fixed, **given, **overrides}
    address, debug = known["http_addr"], known["debug"]
    derived = {
        "database_url": parse_database_url(DEFAULT_DATABASE_URL) if debug else None,
        "secret_key": DEBUG_SECRET_KEY if debug else None,
        "allowed_hosts": LOOPBACK_HOSTS if address.is_loopback else None,
        "node_id": default_node_id(address),
        "log_format": "console" if debug else "json",
    }
    configuration = Configuration(**{**known, **derived, **given, **overrides}, given=given)
    required = {
        "ORBIT_DATABASE_URL": f"{values.DATABASE_URL.expected}, because ORBIT_DEBUG is not 1",
        "ORBIT_SECRET_KEY": "at least 32 characters, because ORBIT_DEBUG is not 1",
        "ORBIT_ALLOWED_HOSTS": f"{values.HOST_LIST.expected}, because {address} is not a loopback address",
    }
    missing = [name for name in required if getattr(configuration, BY_NAME[name].attribute) is None]
    if missing:
        raise ConfigurationError("\n".join(_problem(name, required[name], "nothing") for name in missing))
    if broken := [relation for relation in RELATIONS if not relation.holds(configuration)]:
        problems = [_problem(one.name, one.expected, one.found(configuration)) for one in broken]
        raise ConfigurationError("\n".join(problems))
    return configuration


def default_node_id(address: Address) -> str:
    """Host name and bind address; a long host name is cut at its end so that the address stays whole."""
    place = str(address)
    return f"{socket.gethostname()[: NODE_ID_LENGTH_MAX - PROCESS_LENGTH - len(place) - 1]}/{place}"


def _unknown_names(environ: Mapping[str, str]) -> Iterator[str]:
    for name in sorted(environ.keys() - BY_NAME.keys() - FOREIGN_NAMES):
        if trimmed(name) in BY_NAME.keys() | FOREIGN_NAMES:
            continue
        if name.startswith(PREFIX) and not name.startswith(FOREIGN_PREFIXES):
            near = difflib.get_close_matches(name, BY_NAME, n=1)
            yield _problem(name, f"a known name (perhaps {near[0]}?)" if near else "a known name", "an unknown setting")


def _described(variable: Variable, configuration: Configuration) -> dict[str, Any]:
    value = getattr(configuration, variable.attribute)
    text = None if value is None or value == () else variable.kind.show(value)
    return {
        "name": variable.name,
        "value": HIDDEN if variable.secret and text is not None else text,
        "source": "environment" if variable.attribute in configuration.given else "default",
        "default": variable.default_text,
        "unit": variable.unit,
        "range": variable.kind.expected,
        "secret": variable.secret,
        "meaning": variable.meaning,
    }
