"""Like most URLconfs, this one imports the project's tasks."""

from django.http import HttpResponse
from django.urls import include, path

from gallery import tasks

urlpatterns = [
    path("resize/", lambda request: HttpResponse(tasks.resize.enqueue(1).id)),
    path("orbit/", include("orbit_sdk.contrib.django.urls")),
]
