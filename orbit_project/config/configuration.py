"""Defines every `ORBIT_…` setting: name, type, default, unit, range, and whether it is a secret.

Django is not imported here. The rest of the code reads `django.conf.settings.ORBIT` and never `os.environ`.
"""

import dataclasses
import difflib
import socket
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from operator import attrgetter
from pathlib import Path
from typing import Any, Final

from orbit_project.config import setting_values
from orbit_project.config import setting_values as values
from orbit_project.config.database_urls import DatabaseUrl, parse_database_url
from orbit_project.config.platforms import instance_name, service_links
from orbit_project.config.setting_text import HIDDEN, InvalidValue, trimmed
from orbit_project.config.setting_values import LOGIN_KEY_LIST, Address, Kind, LoginKey, Network, OutboxConfig
from tasks_app import limits

PREFIX: Final = "ORBIT_"
# Read by clients, tests, examples and benchmarks, which may share a shell with a server.
FOREIGN_NAMES: Final = frozenset(
    {"ORBIT_URL", "ORBIT_TOKEN", "ORBIT_CREDENTIALS_FILE", "ORBIT_APP_VERSION", "ORBIT_WEBHOOK_SECRET"}
)
FOREIGN_PREFIXES: Final = ("ORBIT_TEST_", "ORBIT_EXAMPLE_", "ORBIT_BENCH_")

NODE_ID_LENGTH_MAX: Final = 64
PROCESSES_MAX: Final = 99
# the longest suffix that `--processes` adds to a node id
PROCESS_LENGTH: Final = len(f"/{PROCESSES_MAX}")
LOOPBACK_HOSTS: Final = ("127.0.0.1", "localhost", "[::1]")
HOUR_MS: Final = 3_600_000
SILENT_PINGS_MIN: Final = 3  # The silence timeout must span at least this many pings.
EMBEDDED_DATABASE_CONNECTIONS: Final = 6
# Created only in debug mode: a node without its database setting must not accept tasks into a new, empty file.
DEFAULT_DATABASE_FILE: Final = "var/orbit.sqlite3"
DEFAULT_DATABASE_URL: Final = f"sqlite:///{DEFAULT_DATABASE_FILE}"
# Good enough on a loopback address, where ORBIT_DEBUG is allowed; `make run` makes a private one.
DEBUG_SECRET_KEY: Final = "orbit-debug-only-key-that-everybody-can-read-in-the-source"  # noqa: S105


class ConfigurationError(Exception):
    """The message has one line for each problem."""


def _problem(name: str, expected: str, found: str) -> str:
    return f"{name}: expected {expected}; found {found}"


@dataclass(frozen=True, slots=True)
class Variable:
    """The declaration of one setting. `default` is the text that the environment variable would have, or None."""

    kind: Kind
    default: str | None
    meaning: str
    unit: str
    secret: bool
    default_note: str  # shown instead of a default that depends on other things
    name: str
    attribute: str

    @property
    def default_value(self) -> Any:
        return self.kind.unset if self.default is None else self.kind.parse(self.default)

    @property
    def default_text(self) -> str:
        return self.default_note or ("none" if self.default is None else self.default)

    def problem(self, text: str, error: ValueError) -> str:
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
    # A field does not know its name yet, so `VARIABLES` completes this call.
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
        "The database in which Orbit stores its data",
        default_note=f"`{DEFAULT_DATABASE_URL}` if that file exists or ORBIT_DEBUG is 1; otherwise you must set it",
    )
    database_connections: int | None = _setting(
        values.integer(3, 1_000),
        None,
        "Size of a server process's pool of database connections. One is reserved for lease renewals",
        default_note=f"{EMBEDDED_DATABASE_CONNECTIONS} under `manage.py orbit`; otherwise one for each thread",
    )
    database_notify: bool = _setting(
        values.BOOLEAN, "1", "Lets idle servers wait for PostgreSQL's NOTIFY. With 0, they poll every 100 ms"
    )
    accept_relaxed_durability: bool = _setting(
        values.BOOLEAN,
        "0",
        "Lets Orbit start with fsync off or innodb_flush_log_at_trx_commit other than 1. A crash can then lose tasks",
    )
    secret_key: str = _setting(
        values.text(32, 512),
        None,
        "Signs pagination cursors, admin sessions and login links. Must be the same on every node",
        secret=True,
        default_note="a fixed, insecure key if ORBIT_DEBUG is 1; otherwise you must set it",
    )
    debug: bool = _setting(
        values.BOOLEAN, "0", "Turns on debug mode, for development on your own machine. Never use it in production"
    )
    http_addr: Address = _setting(
        values.ADDRESS, "127.0.0.1:8080", "The address on which the node serves HTTP and WebSockets"
    )
    allowed_hosts: tuple[str, ...] = _setting(
        values.HOST_LIST,
        None,
        "The accepted values of the Host header, like Django's ALLOWED_HOSTS",
        default_note="127.0.0.1, localhost and [::1] if ORBIT_HTTP_ADDR is loopback; otherwise you must set it",
    )
    trusted_proxies: tuple[Network, ...] = _setting(
        values.NETWORK_LIST, None, "Proxies whose X-Forwarded-For, -Proto and -Prefix headers are trusted"
    )
    login_keys: tuple[LoginKey, ...] = _setting(
        LOGIN_KEY_LIST,
        None,
        "The keys of the Django projects whose users may use the admin site, each for one application",
        secret=True,
    )
    ws_origins: tuple[str, ...] = _setting(
        values.ORIGIN_LIST, None, "Origins from which a browser may connect as a worker, storage node or subscriber"
    )
    node_id: str = _setting(
        values.printable(NODE_ID_LENGTH_MAX),
        None,
        "The node's name in the admin site, operation intents and logs. Must be unique and stable across restarts",
        default_note="the host name, a slash and ORBIT_HTTP_ADDR; a random name on Cloud Run",
    )
    node_addr: Address | None = _setting(
        values.ADDRESS, None, "Lifecycle app only. The address on which the node accepts storage nodes over TCP"
    )
    upstream_url: str | None = _setting(
        values.WEB_URL,
        None,
        "Lifecycle app only. The base URL of the upstream, the external service that Orbit asks to prepare downloads",
    )
    upstream_token: str | None = _setting(
        values.text(1, 4096), None, "Lifecycle app only. The bearer token that Orbit sends to the upstream", secret=True
    )
    upstream_timeout_ms: int = _ms(
        10_000, 100, 300_000, "Lifecycle app only. The timeout of one request to the upstream"
    )
    notify_url: str | None = _setting(
        values.WEBHOOK_URL,
        None,
        "Lifecycle app only. Orbit sends a POST request to this URL when the status of a download changes",
    )
    webhook_networks: tuple[Network, ...] = _setting(
        values.NETWORK_LIST, None, "Private networks that task webhooks may call. Public addresses are always allowed"
    )
    outboxes: tuple[OutboxConfig, ...] = _setting(
        values.OUTBOX_LIST,
        None,
        "Databases of Django projects from which the node collects enqueued tasks. Needs the maintenance role",
    )
    reservation_ms: int = _ms(
        10_000,
        100,
        HOUR_MS,
        "How long a worker has to start a task that is reserved for it. After that, the task is queued again",
    )
    lease_ms: int = _ms(
        30_000,
        300,
        24 * HOUR_MS,
        "How long a worker keeps its exclusive right to run a task (its lease) without a renewal",
    )
    scan_cycle_ms: int = _ms(
        1_000, 10, 60_000, "The scan cycle: how often the node polls the database for tasks to give to idle workers"
    )
    finish_grace_ms: int = _ms(
        5_000, 0, 600_000, "How long a worker can still report a result after the task's deadline or attempt timeout"
    )
    max_losses: int = _count(
        3,
        1,
        100,
        "A task with retries fails once its lease has expired this many times, even if it has attempts left. "
        "A lease expires if the worker dies, or if the task does not stop after its timeout",
    )
    claim_pool: int = _count(
        4, 1, 64, "Threads per node for claims. A claim is a database transaction that reserves tasks for a worker"
    )
    claims_per_cycle: int = _count(
        4, 1, 1_000, "Maximum number of claims for one worker in each scan cycle. See ORBIT_CLAIM_PACING"
    )
    claim_batch: int = _count(32, 1, 1_000, "Maximum number of tasks that one claim reserves")
    claim_pending: int = _count(128, 1, 10_000, "Maximum number of claims that are waiting or running, per node")
    claim_pacing: str = _setting(
        values.choice("work", "literal"),
        "work",
        "With `literal`, ORBIT_CLAIMS_PER_CYCLE limits all claims. With `work`, it limits only polling",
    )
    max_connections: int = _count(128, 1, 10_000, "Maximum number of worker connections per node")
    hello_timeout_ms: int = _ms(5_000, 100, 60_000, "How long a worker has to send its hello message after it connects")
    silence_timeout_ms: int = _ms(
        30_000,
        SILENT_PINGS_MIN * limits.PING_SECONDS * 1000,
        HOUR_MS,
        "The node disconnects a worker that has sent nothing for this long. An idle worker replies to a ping every "
        f"{limits.PING_SECONDS} seconds",
    )
    yield_min_delta: int = _count(
        1,
        1,
        18,
        "STRICT namespaces only. A reserved task yields (gives up its worker) to a task whose priority is higher by "
        "at least this much",
    )
    yield_delay_ms: int = _ms(
        100, 0, 60_000, "STRICT namespaces only. The delay before a task that yielded can be reserved again"
    )
    max_yields: int = _count(100, 1, 1_000_000, "STRICT namespaces only. Maximum number of times that one task yields")
    starvation_alert_ms: int = _ms(
        600_000,
        1_000,
        31 * 24 * HOUR_MS,
        "The admin site and the metrics report starvation when a due task has waited longer than this",
    )
    api_pool: int = _count(8, 1, 256, "Threads for HTTP API requests, per node")
    control_pool: int = _count(4, 1, 64, "Threads that record task starts and results, per node")
    batch_budget_ms: int = _ms(
        8_000,
        100,
        25_000,
        "Time limit for one request that submits or replays several tasks. "
        "When the time runs out, the node skips the remaining tasks and lists them as NOT_ATTEMPTED in its response",
    )
    auth_failures_per_minute: int = _count(
        20,
        1,
        100_000,
        "Failed authentications allowed per minute from one IP address. Further failures get a 429 response",
    )
    # The default depends on the database, so it is None here. Retention's `succeeded_days` applies it.
    retain_succeeded_days: int | None = _setting(
        values.integer(1, 36_500),
        None,
        "How long succeeded tasks are kept, with their events, outbox entries and generated idempotency keys",
        unit="days",
        default_note=f"{limits.SUCCEEDED_DAYS}; none if ORBIT_RETAIN_TASKS is set or the database predates 1.6.0",
    )
    retain_tasks_days: int = _days(30, 1, "How long finished tasks and their attempts are kept")
    retain_dead_letters_days: int = _days(
        90, 1, "How long dead letters and stopped workflows that were neither replayed nor dismissed are kept"
    )
    retain_events_days: int = _days(30, 1, "How long task events are kept for the event feed and webhooks")
    retain_task_logs_days: int = _days(7, 0, "How long task logs are kept. With 0, workers send no logs")
    retain_receipts_days: int = _days(90, limits.IDEMPOTENCY_DAYS, "How long idempotency keys are kept")
    retain_audit_days: int = _days(400, 1, "How long audit log entries are kept")
    retain_submission_audit_days: int = _setting(
        values.integer(1, 36_500),
        None,
        "How long the audit log entries of submissions by clients and plans are kept",
        unit="days",
        default_note="ORBIT_RETAIN_AUDIT if that is set; otherwise ORBIT_RETAIN_TASKS, up to 400",
    )
    retain_reports_days: int = _days(
        30, 1, "Lifecycle app only. How long delivered notifications and the ids of storage node reports are kept"
    )
    log_format: str = _setting(
        values.choice("console", "json"),
        None,
        "The format of log lines",
        default_note="json; console if ORBIT_DEBUG is 1",
    )
    log_level: str = _setting(
        values.choice("DEBUG", "INFO", "WARNING", "ERROR", aliases={"warn": "WARNING"}),
        "INFO",
        "The lowest level that is logged",
    )
    metrics_token: str | None = _setting(
        values.text(16, 512),
        None,
        "The bearer token that Prometheus must send to read /metrics",
        secret=True,
    )
    site_url: str | None = _setting(
        setting_values.SITE_URL, None, "The server's public URL, for the links in alerts and for credentials files"
    )
    alert_emails: tuple[str, ...] = _setting(
        setting_values.MAIL_ADDRESS_LIST, None, "The recipients of alerts about all tenants. Needs ORBIT_SMTP_URL"
    )
    alert_sender: str | None = _setting(
        setting_values.MAIL_ADDRESS, None, "The From address of alerts", default_note="the first recipient"
    )
    smtp_url: setting_values.MailServer | None = _setting(
        setting_values.MAIL_SERVER,
        None,
        "The mail server for alerts. `smtps` uses TLS (default port 465). `smtp` requires STARTTLS if it has a login "
        "(587), and is otherwise unencrypted (25)",
        secret=True,
    )
    alert_webhook_url: str | None = _setting(
        setting_values.CHAT_URL, None, "A Slack-compatible webhook that receives alerts about all tenants", secret=True
    )
    # What the environment set, by attribute.
    given: Mapping[str, Any] = dataclasses.field(default_factory=dict, compare=False, repr=False)

    def bound_to(self, address: Address) -> Configuration:
        """Returns the configuration for `--bind`. The node id and allowed hosts follow the address unless they were
        set.
        """
        return _complete(self.given, http_addr=address, database_url=self.database_url)

    def describe(self) -> list[dict[str, Any]]:
        """Describes each setting and its current value. Of secrets, this says only whether they are set."""
        return [_described(variable, self) for variable in VARIABLES]


VARIABLES: Final[tuple[Variable, ...]] = tuple(
    field.metadata["variable"](name=PREFIX + field.name.removesuffix("_days").upper(), attribute=field.name)
    for field in dataclasses.fields(Configuration)
    if field.metadata
)
BY_NAME: Final = {variable.name: variable for variable in VARIABLES}


@dataclass(frozen=True, slots=True)
class Relation:
    """A constraint between settings. `expected` completes the sentence "`name` must be …"."""

    name: str
    expected: str
    holds: Callable[[Configuration], bool]
    found: Callable[[Configuration], str]


def _less(name: str, than: str) -> Relation:
    lower, upper = attrgetter(BY_NAME[name].attribute), attrgetter(BY_NAME[than].attribute)
    return Relation(
        name, f"less than {than}", lambda c: lower(c) < upper(c), lambda c: f"{lower(c)}, and {than} is {upper(c)}"
    )


def _required(name: str, by: str) -> Relation:
    required_value, trigger_value = attrgetter(BY_NAME[name].attribute), attrgetter(BY_NAME[by].attribute)
    return Relation(
        name,
        f"a value, because {by} is set",
        lambda c: bool(required_value(c) or not trigger_value(c)),
        lambda c: "nothing",
    )


RELATIONS: Final[tuple[Relation, ...]] = (
    _less("ORBIT_SCAN_CYCLE_MS", than="ORBIT_RESERVATION_MS"),
    _less("ORBIT_RESERVATION_MS", than="ORBIT_LEASE_MS"),
    _less("ORBIT_FINISH_GRACE_MS", than="ORBIT_LEASE_MS"),
    _less("ORBIT_HELLO_TIMEOUT_MS", than="ORBIT_SILENCE_TIMEOUT_MS"),
    _required("ORBIT_SMTP_URL", by="ORBIT_ALERT_EMAILS"),
    _required("ORBIT_ALERT_EMAILS", by="ORBIT_SMTP_URL"),
    _required("ORBIT_SITE_URL", by="ORBIT_ALERT_EMAILS"),
    _required("ORBIT_SITE_URL", by="ORBIT_ALERT_WEBHOOK_URL"),
    Relation(
        "ORBIT_CLAIM_POOL",
        "at most ORBIT_CLAIM_PENDING",
        lambda c: c.claim_pool <= c.claim_pending,
        lambda c: f"{c.claim_pool}, and ORBIT_CLAIM_PENDING is {c.claim_pending}",
    ),
    Relation(
        "ORBIT_RETAIN_SUCCEEDED",
        "at most ORBIT_RETAIN_TASKS",
        lambda c: (c.retain_succeeded_days or 0) <= c.retain_tasks_days,
        lambda c: f"{c.retain_succeeded_days}, and ORBIT_RETAIN_TASKS is {c.retain_tasks_days}",
    ),
    Relation(
        "ORBIT_RETAIN_SUBMISSION_AUDIT",
        "at most ORBIT_RETAIN_AUDIT",
        lambda c: c.retain_submission_audit_days <= c.retain_audit_days,
        lambda c: f"{c.retain_submission_audit_days}, and ORBIT_RETAIN_AUDIT is {c.retain_audit_days}",
    ),
    Relation(
        "ORBIT_DEBUG",
        "0 unless the node listens on a loopback address, such as 127.0.0.1",
        lambda c: not c.debug or c.http_addr.is_loopback,
        lambda c: f"1, and the node listens on {c.http_addr}",
    ),
    Relation(
        "ORBIT_UPSTREAM_TOKEN",
        "empty unless ORBIT_UPSTREAM_URL is set",
        lambda c: c.upstream_token is None or c.upstream_url is not None,
        lambda c: "a token, and ORBIT_UPSTREAM_URL is not set",
    ),
)


def load(environ: Mapping[str, str], *, base: Path | None = None) -> Configuration:
    """Reads the settings, or raises ConfigurationError. `base` is where the default SQLite file is looked for."""
    problems = list(_unknown_names(environ))
    # If the variables come from an `.env` file, the first name may begin with a byte order mark, so names are trimmed.
    # If a name occurs both with and without the mark, the one without it wins.
    texts = {trimmed(name): text for name, text in environ.items()} | dict(environ)
    given: dict[str, Any] = {}
    for variable in VARIABLES:
        text = texts.get(variable.name, "")
        try:
            text = variable.kind.clean(text)
            if text:  # `ORBIT_NODE_ADDR=` in a compose file means "not set"
                given[variable.attribute] = variable.kind.parse(text)
        except ValueError as error:
            problems.append(variable.problem(text, error))
    if problems:
        raise ConfigurationError("\n".join(problems))
    if name := instance_name(environ):  # only on Cloud Run, where the host name is not unique
        given.setdefault("node_id", name)
    if "database_url" not in given and base is not None and (base / DEFAULT_DATABASE_FILE).is_file():
        return _complete(given, database_url=parse_database_url(DEFAULT_DATABASE_URL))
    return _complete(given)


def _complete(given: Mapping[str, Any], **overrides: Any) -> Configuration:
    """Adds the defaults and checks the result. `overrides` win over `given`, but do not count as given."""
    configuration = _with_defaults(given, overrides)
    _require_mandatory_settings(configuration)
    if broken := [relation for relation in RELATIONS if not relation.holds(configuration)]:
        problems = [_problem(relation.name, relation.expected, relation.found(configuration)) for relation in broken]
        raise ConfigurationError("\n".join(problems))
    return configuration


def _with_defaults(given: Mapping[str, Any], overrides: Mapping[str, Any]) -> Configuration:
    defaults = {variable.attribute: variable.default_value for variable in VARIABLES}
    # These periods apply to succeeded tasks too, so their defaults must not be shorter than ORBIT_RETAIN_SUCCEEDED.
    for period in ("retain_tasks_days", "retain_events_days", "retain_receipts_days"):
        defaults[period] = max(defaults[period], given.get("retain_succeeded_days", 0))
    before_derived = {**defaults, **given, **overrides}
    address, debug = before_derived["http_addr"], before_derived["debug"]
    derived = {
        "database_url": parse_database_url(DEFAULT_DATABASE_URL) if debug else None,
        "secret_key": DEBUG_SECRET_KEY if debug else None,
        "allowed_hosts": LOOPBACK_HOSTS if address.is_loopback else None,
        "node_id": default_node_id(address),
        "log_format": "console" if debug else "json",
        # An explicit ORBIT_RETAIN_AUDIT applies to submissions too. Otherwise their entries go when their tasks do.
        "retain_submission_audit_days": given.get(
            "retain_audit_days", min(before_derived["retain_tasks_days"], before_derived["retain_audit_days"])
        ),
    }
    # `given` and `overrides` also win over `derived`.
    return Configuration(**{**before_derived, **derived, **given, **overrides}, given=given)


def _require_mandatory_settings(configuration: Configuration) -> None:
    address = configuration.http_addr
    required = {
        "ORBIT_DATABASE_URL": f"{values.DATABASE_URL.expected} (required unless ORBIT_DEBUG is 1)",
        "ORBIT_SECRET_KEY": "a random string of at least 32 characters (required unless ORBIT_DEBUG is 1)",
        "ORBIT_ALLOWED_HOSTS": f"{values.HOST_LIST.expected} (required because {address} is not a loopback address)",
    }
    missing = [name for name in required if getattr(configuration, BY_NAME[name].attribute) is None]
    if missing:
        raise ConfigurationError("\n".join(_problem(name, required[name], "nothing") for name in missing))


def default_node_id(address: Address) -> str:
    """Returns the host name, a slash and the address. A long name is truncated, so that the address stays whole."""
    host_port = str(address)
    host_name_length_max = NODE_ID_LENGTH_MAX - PROCESS_LENGTH - len(host_port) - len("/")
    return f"{socket.gethostname()[:host_name_length_max]}/{host_port}"


def _unknown_names(environ: Mapping[str, str]) -> Iterator[str]:
    for name in sorted(environ.keys() - BY_NAME.keys() - FOREIGN_NAMES - service_links(environ)):
        if trimmed(name) in BY_NAME.keys() | FOREIGN_NAMES:
            continue
        if name.startswith(PREFIX) and not name.startswith(FOREIGN_PREFIXES):
            near = difflib.get_close_matches(name, BY_NAME, n=1)
            advice = f"Did you mean {near[0]}?" if near else "Check its spelling, or remove it from the environment."
            yield f"{name}: unknown setting. {advice}"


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
