"""A project that includes Orbit's admin site, but has no users of `django.contrib.auth`."""

import json
import subprocess
import sys

import pytest
from django.test import RequestFactory

from orbit_sdk.contrib.django.site.views import leave, serve

PROJECT = """
import json
import django
from django.conf import settings
from django.core.checks import run_checks
from django.http import HttpResponse
from django.test import Client
from django.urls import include, path

settings.configure(
    SECRET_KEY="k" * 50,
    ALLOWED_HOSTS=["testserver"],
    ADMINS=["ann@example.com"],
    ROOT_URLCONF="__main__",
    INSTALLED_APPS=["orbit_sdk.contrib.django"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.sqlite3"}},
    TASKS={"default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "OPTIONS": {"NODE": {}}}},
)
django.setup()
urlpatterns = [path("", lambda request: HttpResponse("shop")), path("orbit/", include("orbit_sdk.contrib.django.urls"))]
pages = {page: Client().get(page, follow=True).text for page in ("/", "/orbit/", "/orbit/admin/", "/orbit/project/")}
print(json.dumps(pages | {one.id: one.hint for one in run_checks(tags=["urls"], include_deployment_checks=True)}))
"""


@pytest.mark.slow
def test_the_project_keeps_its_urls_and_is_pointed_to_the_servers_login(tmp_path):
    run = subprocess.run([sys.executable, "-c", PROJECT], cwd=tmp_path, capture_output=True, text=True, check=False)

    assert run.returncode == 0, run.stderr
    found = json.loads(run.stdout)
    assert found["/"] == found["/orbit/project/"] == "shop"
    for place in ("/orbit/", "/orbit/admin/", "orbit_sdk.W032", "orbit_sdk.W033"):
        assert "orbit_server createsuperuser" in found[place]


def test_a_missing_middleware_is_named():
    request = RequestFactory().get("/orbit/")

    response = serve(request)

    assert response.status_code == 403 and "AuthenticationMiddleware" in response.text
    assert leave(request).url == "/"
