"""The compared systems, and how each one is started."""

from dataclasses import dataclass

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
    """How a system runs in the Django project in programs/project."""

    app: str
    worker: str  # the arguments of `python`
    tables: str  # a regular expression for the tables that are emptied before a measurement
    succeeded: str | None  # follows `SELECT COUNT(*) FROM`; None if the results are in Redis
    module: str = "with_django"  # in PROGRAMS
    engines: tuple[str, ...] = tuple(ENGINES)

    @property
    def is_orbit(self) -> bool:
        return self.app in (ORBIT_APP, CELERY_APP)

    @property
    def uses_redis(self) -> bool:
        return self.succeeded is None


@dataclass(frozen=True)
class System:
    name: str
    title: str
    setup: Setup
    task: str = "credit"  # for the sustained workload
    retries: int = 0  # of the tasks of a fleet

    @property
    def is_orbit(self) -> bool:
        return self.setup.is_orbit


_DJANGO = Setup(
    ORBIT_APP,
    "-m django orbit --concurrency {slots}",
    tables="|".join([*ORBIT_TASK_TABLES, "orbit_outbox_outboxentry", "orbit_outbox_completionrecord"]),
    succeeded=ORBIT_SUCCEEDED,
)
_CELERY_ON_ORBIT = Setup(
    CELERY_APP,
    _DJANGO.worker,
    tables="|".join([*ORBIT_TASK_TABLES, "orbit_outbox_outboxentry", "orbit_celery_delivery"]),
    # The tasks that start the child processes do not count.
    succeeded=f"{ORBIT_SUCCEEDED} AND handler_ref IN "
    "(SELECT handler_ref FROM {orbit}.orbit_handler WHERE handler <> 'occupy_slot')",
    module="with_orbit_celery",
)
_DJ_QUEUE = Setup(
    "dj_queue",
    "-m django dj_queue",
    tables="dj_queue_.*",
    succeeded="dj_queue_jobs WHERE finished_at IS NOT NULL",
)
_DJANGO_OX = Setup(
    "django_ox",
    "-m django ox_worker --concurrency {slots} --interval 0.1",
    tables="django_ox_.*",
    succeeded="django_ox_oxtask WHERE status = 'SUCCESSFUL'",
)
_DJANGO_Q2 = Setup("django_q", "-m django qcluster", tables="django_q_.*", succeeded="django_q_task WHERE success")
_CELERY_ON_REDIS = Setup(
    "celery",
    f"-m celery --app {PROGRAMS}.with_django_celery worker --concurrency {{slots}} --loglevel WARNING",
    tables="",
    succeeded=None,
    module="with_django_celery",
)
_PROCRASTINATE = Setup(
    "procrastinate.contrib.django",
    f"-m {PROGRAMS}.with_django_procrastinate",
    tables="procrastinate_.*",
    succeeded="procrastinate_jobs WHERE status = 'succeeded'",
    module="with_django_procrastinate",
    engines=("postgres",),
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
    System("orbit-django", "Orbit Django", _DJANGO),
    System("orbit-django-retry", "Orbit Django, retry", _DJANGO, task="credit_with_retry", retries=3),
    System("orbit-django-atomic", "Orbit Django, atomic", _DJANGO, task="credit_atomically"),
    System("orbit-celery", "Celery on Orbit", _CELERY_ON_ORBIT),
    System("dj_queue", "dj_queue", _DJ_QUEUE),
    System("django-ox", "django-ox", _DJANGO_OX),
    System("django-q2", "django-q2", _DJANGO_Q2),
    System("celery", "Celery on Redis", _CELERY_ON_REDIS),
    System("procrastinate", "procrastinate", _PROCRASTINATE),
    System("dbos", "DBOS", _DBOS),
    System("pgqueuer", "pgqueuer", _PGQUEUER),
)
SYSTEMS = {system.name: system for system in _ALL}
