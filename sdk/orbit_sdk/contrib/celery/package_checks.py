"""System checks for other packages that do not work on Orbit as they are configured.

Some expect Redis or RabbitMQ at the broker's URL. Others take a lock during `delay()`, which a rollback leaves behind.
"""

from collections.abc import Iterator, Mapping
from importlib.util import find_spec
from typing import Any

from celery import Celery, Task
from django.apps import apps
from django.conf import settings
from django.core.checks import Warning

from orbit_sdk.contrib.celery.broker import SCHEME
from orbit_sdk.contrib.celery.locking import PACKAGES, SINGLETON, is_based_on

_LOCK_ADVICE = (
    "Replace the base class with orbit={'unique': True}. Or send these tasks only with delay_on_commit(), which needs "
    "Celery's DjangoTask as a second base class, or with transaction.on_commit(), and silence this warning."
)


def check_packages(app: Celery, tasks: Mapping[str, Task]) -> Iterator[Warning]:
    for subject, hint in _users_of_broker_url(app, tasks):
        problem = f"{subject} uses the URL {SCHEME}://, which works only as Celery's broker."
        yield Warning(problem, hint=hint, id="orbit_celery.W008")
    for package in PACKAGES:
        names = sorted(task.name for task in tasks.values() if is_based_on(package, task))
        if names:
            problem = (
                f"{package} takes a lock during delay() of {', '.join(names)}. A rollback removes the message but "
                "not the lock, so later calls are dropped."
            )
            yield Warning(problem, hint=_LOCK_ADVICE, id="orbit_celery.W009")


def _users_of_broker_url(app: Celery, tasks: Mapping[str, Task]) -> Iterator[tuple[str, str]]:
    project_settings = {
        name: getattr(settings, name) for name in dir(settings) if name.isupper() and settings.is_overridden(name)
    }
    for name, value in {**app.conf.changes, **project_settings}.items():
        # The name is passed as a key, so that `_has_url` skips a setting such as CELERY_BROKER_URL.
        if _has_url({name: value}):
            yield f"The setting {name}", "Give it the URL of its own server, instead of the broker's."
    singletons = [task.singleton_config for task in tasks.values() if is_based_on(SINGLETON, task)]
    if any(_has_url(config.backend_url) for config in singletons) and not app.conf.get("singleton_backend_class"):
        yield SINGLETON, "Set Celery's singleton_backend_url to a Redis URL."
    redbeat_url = app.conf.first("redbeat_redis_url", "REDBEAT_REDIS_URL") or app.conf.broker_url
    # `celery beat -S` can choose RedBeat without any setting, so it is enough that the package is installed.
    if _has_url(redbeat_url) and find_spec("redbeat"):
        yield "RedBeat", "Set Celery's redbeat_redis_url to a Redis URL, or uninstall celery-redbeat."
    if apps.is_installed("health_check.contrib.rabbitmq") and _has_url(project_settings.get("BROKER_URL")):
        yield "health_check.contrib.rabbitmq", "Replace it with health_check.contrib.celery_ping."


def _has_url(value: Any, parents: tuple[int, ...] = ()) -> bool:
    """Return whether a value contains the URL `orbit://`, at any depth. `parents` guards against cycles.

    Keys that name the broker do not count, and the result backend has its own check.
    """
    kind = type(value)  # `isinstance` would evaluate a lazy setting.
    if issubclass(kind, str):
        return bool(value.startswith(f"{SCHEME}://"))
    if id(value) in parents or not issubclass(kind, dict | list | tuple):
        return False
    items = value.items() if issubclass(kind, dict) else enumerate(value)
    keys_with_url = (str(name).lower() for name, item in items if _has_url(item, (*parents, id(value))))
    return any("broker" not in name and "result_backend" not in name for name in keys_with_url)
