"""A call that is written as in Celery gets an error that names Orbit's replacement."""

from datetime import timedelta

import pytest

from orbit_sdk import App, ConfigError
from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.django.compat import InvalidTaskError


def add(a, b):
    return a + b


@pytest.fixture(autouse=True)
def orbit_backend(settings):
    settings.TASKS = {"default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend"}}


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: App().task(max_retries=3)(add), r"Instead of max_retries=N, use retry=N\+1"),
        (lambda: App().task(rate_limit="1/s")(add), "set start_rate on the queue$"),
        (lambda: App().task(add).apply_async((1, 2), countdown=5), "Instead of countdown, use delay$"),
        (lambda: App().task(eta=5)(add), r"Valid options are [\w, ]+$"),
        (lambda: task(bind=True, queue="mail")(add), "use takes_context. Instead of queue, use queue_name$"),
        (lambda: task(add).using(countdown=5), "Instead of countdown, use run_after$"),
    ],
)
def test_an_option_of_celery_names_its_replacement(call, message):
    with pytest.raises(TypeError, match=message):
        call()


@pytest.mark.parametrize(("method", "message"), [("delay", "enqueue"), ("apply_async", "using"), ("s", "App tasks")])
def test_a_method_of_celery_names_its_replacement(method, message):
    with pytest.raises(AttributeError, match=message):
        getattr(task(add), method)


def test_run_after_must_be_a_datetime():
    with pytest.raises(InvalidTaskError, match="run_after must be a datetime"):
        task(add).using(run_after=timedelta(seconds=5))


def test_an_app_takes_no_name():
    with pytest.raises(ConfigError, match="App takes a Config"):
        App("shop")
