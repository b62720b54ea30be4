"""Serves Orbit's admin site in the project: `path("orbit/", include("orbit_sdk.contrib.django.urls"))`."""

from django.urls import path, re_path

from orbit_sdk.contrib.django.server.links import APP_NAME
from orbit_sdk.contrib.django.site.views import leave, serve

app_name = APP_NAME
urlpatterns = [
    path("", serve, name="index"),
    path("project/", leave),
    re_path(r"^(?P<path>(?:admin|static)/.*)\Z", serve),
]
