# The reader's own view, which causes an event. With `late`, its transaction stays open until the file `commit` exists.
import time
from pathlib import Path

from django.db import transaction
from django.http import HttpResponse
from django.urls import path

from shop.tasks import notify


@transaction.atomic
def add_event(request):
    notify(request.user, request.POST["text"])
    if "late" in request.POST:
        Path("uncommitted").touch()
        while not Path("commit").exists():
            time.sleep(0.05)
    return HttpResponse(status=204)


urlpatterns = [path("events/", add_event)]
