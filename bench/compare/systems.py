"""The compared systems, and how each one is started."""

from dataclasses import dataclass, replace
from typing import Literal

PROGRAMS = "bench.compare.programs"
ORBIT_APP = "orbit_sdk.contrib.django"
CELERY_APP = "orbit_sdk.contrib.celery"
# Another checkout may lack some of these.
ORBIT_TASK_TABLES = (
    "orbit_task",
    "orbit_event",
    "orbit_attempt",
    "orbit_idempotency_record",
    "orbit_audit_entry",
    "orbit_count_part",
    "orbit_fairness_key",
    "orbit_key_backlog",
)
ORBIT_COUNTER_TABLES = ("orbit_queue", "orbit_application")
ORBIT_SUCCEEDED = "{orbit}.orbit_task WHERE state = 'SUCCEEDED'"
ENGINES = {"mariadb": "MariaDB", "postgres": "PostgreSQL"}
FLEET_ENGINES = {"postgres": "PostgreSQL", "mariadb": "MariaDB", "mysql": "MySQL", "sqlite": "SQLite"}


@dataclass(frozen=True)
class Setup:
    """How a system runs in the Django project of the sustained and cost workloads."""

    app: str
    worker: str  # the arguments of `python`
    tables: str  # a regular expression for the tables that are emptied before a measurement
    succeeded: str | None  # follows `SELECT COUNT(*) FROM`; None if the results are in Redis
    module: str = "with_django"  # in PROGRAMS
    engines: tuple[str, ...] = tuple(ENGINES)

    @property
    def is_orbit(self) -> bool:
        return self.app in (ORBIT_APP, CELERY_APP)


@dataclass(frozen=True)
class System:
    name: str
    title: str
    environment: Literal["django5", "django6", "project"]  # a file in requirements/compare
    server: Literal["mariadb", "redis", "postgres"]
    module: str  # in PROGRAMS
    worker: str  # the arguments of `python`
    django_app: str = ""
    bulk_size: int | None = None
    retry: bool = False
    # The range of pauses between two latency samples. It spans the polling interval, so that samples hit every phase.
    pause_seconds: tuple[float, float] = (0.05, 0.15)
    backlog_max: int | None = None  # keeps the measurements of a slow system short
    setup: Setup | None = None
    task: str = "credit"  # for the sustained workload

    @property
    def is_orbit(self) -> bool:
        return self.name.startswith("orbit")

    @property
    def succeeded(self) -> str | None:
        """The rows of its stored results, as in `Setup`. Celery on Redis has none."""
        if self.setup:
            return self.setup.succeeded
        return ORBIT_SUCCEEDED if self.is_orbit else None


_WORKER = System(
    "orbit-worker", "Orbit Worker", "django5", "mariadb", "with_orbit", f"-m {PROGRAMS}.with_orbit", bulk_size=32
)
_DJANGO = System(
    "orbit-django",
    "Orbit Django",
    "django6",
    "mariadb",
    "with_django",
    "-m django orbit --concurrency {slots}",
    django_app=ORBIT_APP,
    bulk_size=100,
    pause_seconds=(0.05, 0.25),
    setup=Setup(
        ORBIT_APP,
        "-m django orbit --concurrency {slots}",
        tables="|".join([*ORBIT_TASK_TABLES, "orbit_outbox_outboxentry", "orbit_outbox_completionrecord"]),
        succeeded=ORBIT_SUCCEEDED,
    ),
)
_CELERY = Setup(
    CELERY_APP,
    _DJANGO.worker,
    tables="|".join([*ORBIT_TASK_TABLES, "orbit_outbox_outboxentry", "orbit_celery_delivery"]),
    # The tasks that start the child processes do not count.
    succeeded=f"{ORBIT_SUCCEEDED} AND handler_ref IN "
    "(SELECT handler_ref FROM {orbit}.orbit_handler WHERE handler <> 'occupy_slot')",
    module="with_orbit_celery",
)
_DBOS = Setup(
    "dbos",
    f"-m {PROGRAMS}.with_dbos",
    tables="workflow_(status|input|output)",
    succeeded="dbos.workflow_status WHERE status = 'SUCCESS'",
    module="with_dbos",
    engines=("postgres",),
)
_PGQUEUER = Setup(
    "pgqueuer",
    f"-m {PROGRAMS}.with_pgqueuer",
    tables="pgqueuer(_log|_statistics)?",
    succeeded="pgqueuer_log WHERE status = 'successful'",
    module="with_pgqueuer",
    engines=("postgres",),
)
_ALL = (
    _WORKER,
    replace(_WORKER, name="orbit-worker-retry", title="Orbit Worker, retry", retry=True),
    _DJANGO,
    replace(_DJANGO, name="orbit-django-retry", title="Orbit Django, retry", retry=True, task="credit_with_retry"),
    replace(
        _DJANGO,
        name="orbit-django-atomic",
        title="Orbit Django, atomic",
        environment="project",
        task="credit_atomically",
    ),
    System(
        "orbit-celery",
        "Celery on Orbit",
        "django5",
        "mariadb",
        _CELERY.module,
        _CELERY.worker,
        django_app=CELERY_APP,
        pause_seconds=_DJANGO.pause_seconds,
        setup=_CELERY,
    ),
    System(
        "dj_queue",
        "dj_queue",
        "django6",
        "mariadb",
        "with_django",
        "-m django dj_queue",
        django_app="dj_queue",
        bulk_size=100,
        pause_seconds=(0.05, 0.25),
        setup=Setup(
            "dj_queue",
            "-m django dj_queue",
            tables="dj_queue_.*",
            succeeded="dj_queue_jobs WHERE finished_at IS NOT NULL",
        ),
    ),
    System(
        "django-ox",
        "django-ox",
        "django6",
        "mariadb",
        "with_django",
        "-m django ox_worker --concurrency {slots}",
        django_app="django_ox",
        bulk_size=100,
        pause_seconds=(0.1, 1.3),
        backlog_max=250,
        setup=Setup(
            "django_ox",
            "-m django ox_worker --concurrency {slots} --interval 0.1",
            tables="django_ox_.*",
            succeeded="django_ox_oxtask WHERE status = 'SUCCESSFUL'",
        ),
    ),
    System(
        "django-q2",
        "django-q2",
        "django5",
        "mariadb",
        "with_django",
        "-m django qcluster",
        django_app="django_q",
        pause_seconds=(0.05, 0.45),
        setup=Setup("django_q", "-m django qcluster", tables="django_q_.*", succeeded="django_q_task WHERE success"),
    ),
    System(
        "celery",
        "Celery on Redis",
        "django5",
        "redis",
        "with_celery",
        f"-m celery --app {PROGRAMS}.with_celery worker --concurrency {{slots}} --loglevel WARNING",
        setup=Setup(
            "celery",
            f"-m celery --app {PROGRAMS}.with_django_celery worker --concurrency {{slots}} --loglevel WARNING",
            tables="",
            succeeded=None,
            module="with_django_celery",
        ),
    ),
    System(
        "procrastinate",
        "procrastinate",
        "django5",
        "postgres",
        "with_procrastinate",
        f"-m {PROGRAMS}.with_procrastinate",
        bulk_size=100,
        backlog_max=800,
        setup=Setup(
            "procrastinate.contrib.django",
            f"-m {PROGRAMS}.with_django_procrastinate",
            tables="procrastinate_.*",
            succeeded="procrastinate_jobs WHERE status = 'succeeded'",
            module="with_django_procrastinate",
            engines=("postgres",),
        ),
    ),
    System("dbos", "DBOS", "project", "postgres", _DBOS.module, _DBOS.worker, setup=_DBOS),
    System("pgqueuer", "pgqueuer", "project", "postgres", _PGQUEUER.module, _PGQUEUER.worker, setup=_PGQUEUER),
)
SYSTEMS = {system.name: system for system in _ALL}
