"""The project's tasks. `use` makes a worker call the SDK as a web process does."""

from django.conf import settings

from orbit_sdk import Retry
from orbit_sdk.contrib.django import TaskContext, task


@task(retry=2, resource_key=lambda size: f"size:{size}")
def resize(size):
    return 2 * size


@task(unique=True, atomic=True)
def index(size):
    return size


@task(takes_context=True, retry=2, retry_on=(OSError,))
def reject(context: TaskContext, *, asks_for_retry=False):
    context.progress(50, "half")
    raise Retry(after=0) if asks_for_retry else ValueError("rejected")


@task(steps=True, takes_context=True)
def publish(context, size):
    doubled = context.step("double", lambda: 2 * size)
    context.sleep("pause", 0.01)
    [resized] = context.gather([context.child(resize, args=[doubled])], strict=True)
    return [resized, context.wait_for("approved", timeout=600)]


@task
def use(name):
    from gallery import uses

    getattr(uses, name)()


if settings.USES_CELERY:
    from gallery.celery import app

    @app.task(name="gallery.double")
    def double(number):
        return 2 * number
