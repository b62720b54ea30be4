"""The compared systems, and how each one is started."""

from dataclasses import dataclass, replace
from typing import Literal

PROGRAMS = "bench.compare.programs"


@dataclass(frozen=True)
class System:
    name: str
    title: str
    environment: Literal["django5", "django6"]  # a file in requirements/compare
    server: Literal["mariadb", "redis", "postgres"]
    module: str  # in PROGRAMS
    worker: str  # the arguments of `python`
    django_app: str = ""
    bulk_size: int | None = None
    retry: bool = False
    # The range of pauses between two latency samples. It spans the polling interval, so that samples hit every phase.
    pause_seconds: tuple[float, float] = (0.05, 0.15)
    backlog_max: int | None = None  # keeps the measurements of a slow system short

    @property
    def is_orbit(self) -> bool:
        return self.name.startswith("orbit")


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
    django_app="orbit_sdk.contrib.django",
    bulk_size=100,
    pause_seconds=(0.05, 0.25),
)
_ALL = (
    _WORKER,
    replace(_WORKER, name="orbit-worker-retry", title="Orbit Worker, retry", retry=True),
    _DJANGO,
    replace(_DJANGO, name="orbit-django-retry", title="Orbit Django, retry", retry=True),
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
    ),
    System(
        "celery",
        "Celery",
        "django5",
        "redis",
        "with_celery",
        f"-m celery --app {PROGRAMS}.with_celery worker --concurrency {{slots}} --loglevel WARNING",
    ),
    System(
        "procrastinate",
        "procrastinate",
        "django5",
        "postgres",
        "with_procrastinate",
        f"-m procrastinate --app {PROGRAMS}.with_procrastinate.app worker --concurrency {{slots}}",
        bulk_size=100,
        backlog_max=800,
    ),
)
SYSTEMS = {system.name: system for system in _ALL}
