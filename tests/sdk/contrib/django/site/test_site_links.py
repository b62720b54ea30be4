"""The address of the admin site in mail and logs."""

import pytest
from django.conf.urls.i18n import i18n_patterns
from django.core.checks import Tags, run_checks
from django.test.utils import override_script_prefix
from django.urls import include, path
from django.utils import translation

from orbit_sdk.contrib.django.server.links import site_url
from tests.support.sdk.backend import settings_of

SITE = path("orbit/", include("orbit_sdk.contrib.django.urls"))
SHOP = "https://shop.example.com"


@pytest.fixture(autouse=True)
def project(settings):
    settings.ROOT_URLCONF, settings.TASKS = (SITE,), settings_of(NODE={})
    settings.ALLOWED_HOSTS, settings.ADMINS = ["shop.example.com"], ["ana@example.com"]


def hints() -> str:
    messages = run_checks(tags=[Tags.urls], include_deployment_checks=True)
    return "".join(message.hint for message in messages if message.id == "orbit_sdk.W032")


@pytest.mark.parametrize(
    ("hosts", "trusted", "origin"),
    [
        (["localhost", "10.0.0.1", "[::1]", "web", "shop.example.com"], [], SHOP),
        (["*"], ["http://localhost:3000", "https://*.example.com", SHOP], SHOP),
        ([".example.com"], ["https://frontend.example", f"{SHOP}:8443"], f"{SHOP}:8443"),
        (["shop.example.com"], ["https://frontend.example"], SHOP),
        (["web.internal"], [SHOP], SHOP),
        (["*", ".hosting.example"], [], ""),
    ],
)
def test_the_host_comes_from_the_projects_settings_or_a_check_asks_for_it(settings, hosts, trusted, origin):
    settings.ALLOWED_HOSTS, settings.CSRF_TRUSTED_ORIGINS = hosts, trusted

    assert site_url({"NODE": {}}) == f"{origin}/orbit"
    assert ("ORBIT_SITE_URL" in hints()) == (not origin)


def test_development_does_not_link_to_production(settings):
    settings.DEBUG = True

    assert site_url({"NODE": {}}) == "http://127.0.0.1:8000/orbit"


def test_a_given_address_wins(monkeypatch):
    monkeypatch.setenv("ORBIT_SITE_URL", "https://a.example/tasks/admin/")

    assert site_url({}) == "https://a.example/tasks"
    assert site_url({"NODE": {"SETTINGS": {"ORBIT_SITE_URL": "https://b.example"}}}) == "https://b.example"


def test_the_site_of_a_separate_server_needs_a_login_key():
    assert (site_url({}), site_url({"LOGIN_KEY": "k" * 32})) == ("", f"{SHOP}/orbit")


def test_the_path_has_the_script_name_and_a_language_that_the_project_serves(settings):
    settings.ROOT_URLCONF, settings.LANGUAGE_CODE = tuple(i18n_patterns(SITE)), "en-us"

    with override_script_prefix("/shop"), translation.override("en-us"):
        assert site_url({"NODE": {}}) == f"{SHOP}/shop/en/orbit"


def test_a_check_asks_a_project_with_admins_to_include_the_site(settings):
    settings.ROOT_URLCONF = ()
    assert "urlpatterns" in hints()
    settings.ADMINS = []
    assert hints() == ""
