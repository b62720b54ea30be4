"""Staff enter Orbit's site only if the project's own admin site admits them."""

import subprocess
import sys
from types import ModuleType

import pytest
from django.contrib.admin import AdminSite
from django.contrib.auth.models import User
from django.core.exceptions import PermissionDenied
from django.test import RequestFactory
from django.urls import include, path

from orbit_sdk.contrib.django.site.views import serve
from tests.support.programs import program_source


class SiteWithSecondFactor(AdminSite):
    def has_permission(self, request):
        return super().has_permission(request) and request.user.is_verified


def urlconf_with(*sites):
    module = ModuleType("urls")
    module.urlpatterns = [path("orbit/", include("orbit_sdk.contrib.django.urls"))]
    module.urlpatterns += [path(f"{site.name}/", site.urls) for site in sites]
    return module


def ask(page="", *, is_staff=True, is_verified=False, urlconf=None):
    request = RequestFactory().get(f"/orbit/{page}")
    request.user = User(pk=7, username="ann", is_superuser=True, is_staff=is_staff)
    request.user.is_verified = is_verified
    if urlconf is not None:
        request.urlconf = urlconf
    return serve(request, page)


@pytest.mark.parametrize("name", ["admin", "otpadmin"])
@pytest.mark.parametrize("page", ["", "admin/tasks_app/task/"])
def test_staff_without_the_second_factor_are_sent_to_the_admin_login(settings, name, page):
    settings.ROOT_URLCONF = urlconf_with(SiteWithSecondFactor(name))

    assert ask(page).url == f"/{name}/login/?next=/orbit/{page}"


@pytest.mark.parametrize("user", [{"is_verified": True}, {"is_staff": False}])
def test_verified_staff_and_other_permitted_users_enter(settings, user):
    settings.ROOT_URLCONF = urlconf_with(SiteWithSecondFactor())

    assert ask(**user).url == "/orbit/admin/"


def test_of_several_sites_the_one_named_admin_decides(settings):
    settings.ROOT_URLCONF = urlconf_with(SiteWithSecondFactor(), AdminSite("vendors"))

    assert ask().url == "/admin/login/?next=/orbit/"


def test_the_admin_site_of_another_host_decides_too(settings):
    settings.ROOT_URLCONF = urlconf_with(SiteWithSecondFactor())

    with pytest.raises(PermissionDenied):
        ask(urlconf=urlconf_with())


def test_a_projects_own_admin_site_lists_the_outbox_and_its_other_sites_do_not(tmp_path):
    project = program_source(__file__, "own_admin_site_project")

    run = subprocess.run([sys.executable, "-c", project], cwd=tmp_path, capture_output=True, text=True, check=False)

    assert run.stdout.split() == ["/staff/orbit_outbox/outboxentry/", "0"], run.stderr
