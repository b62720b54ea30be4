from celery import Celery, shared_task
from jobs.tasks import app, saved

urlpatterns = []
saved.connect(lambda **_: "received", weak=False)


@shared_task(name="in_views")
def in_views():
    return "found"


app.finalize()  # The checks run in any order, and Orbit's does this.


@Celery("second", set_as_current=False).task(name="of_second_app")
def of_second_app():
    return "shared"
