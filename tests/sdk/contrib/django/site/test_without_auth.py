"""A project that includes Orbit's admin site, but has no users of `django.contrib.auth`."""

import json
import subprocess
import sys

import pytest
from django.test import RequestFactory

from orbit_sdk.contrib.django.site.views import leave, serve
from tests.support.programs import program_source

PROJECT = program_source(__file__, "without_auth_project")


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
