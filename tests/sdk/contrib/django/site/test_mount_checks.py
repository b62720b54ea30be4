"""The system check of the place where a project includes Orbit's admin site."""

import pytest
from django.conf.urls.i18n import i18n_patterns
from django.contrib.admin import AdminSite
from django.core.checks import Tags, run_checks
from django.test.utils import override_script_prefix
from django.urls import include, path, re_path
from django.views import View

SITE = include("orbit_sdk.contrib.django.urls")
REPORTS = include("orbit_sdk.contrib.django.urls", namespace="reports")
ADMIN = path("admin/", AdminSite().urls)


@pytest.fixture(params=["/", "/my shop/"])
def check(request, settings):
    def check(patterns):
        settings.ROOT_URLCONF = tuple(patterns)
        with override_script_prefix(request.param):
            return [message for message in run_checks(tags=[Tags.urls]) if message.id.startswith("orbit_sdk.")]

    return check


@pytest.mark.parametrize(
    "patterns",
    [
        [ADMIN],
        [ADMIN, path("orbit/", SITE), path("reports/", REPORTS, {"backend": "reports"})],
        [path("admin/orbit/", SITE), ADMIN],
        [path("", SITE)],
        [path("任务/", include(([path("", SITE)], "staff")))],
        [path("<slug:shop>/orbit/", SITE)],
        i18n_patterns(ADMIN, path("orbit/", SITE)),
    ],
)
def test_a_reachable_site_passes(check, patterns):
    assert check(patterns) == []


@pytest.mark.parametrize(
    ("patterns", "culprit"),
    [
        ([ADMIN, path("admin/orbit/", SITE)], "admin/(?P<url>.*)$"),
        (i18n_patterns(ADMIN, path("admin/任务/", SITE)), "admin/(?P<url>.*)$"),
        ([ADMIN, path("", SITE)], "'admin/'"),
        ([path("<slug:page>/", View.as_view()), path("orbit/", SITE)], "<slug:page>/"),
        ([re_path(r"static/", View.as_view()), path("orbit/", SITE)], "'static/'"),
        ([path("orbit/", SITE), path("orbit/", REPORTS)], "'orbit/'"),
    ],
)
def test_an_earlier_pattern_that_hides_the_site_is_named(check, patterns, culprit):
    (warning,) = check(patterns)

    assert warning.id == "orbit_sdk.W030"
    assert culprit in warning.msg and "before that pattern" in warning.hint


@pytest.mark.parametrize("pattern", [path("orbit", SITE), re_path(r"^orbit", SITE)])
def test_a_prefix_needs_a_trailing_slash(check, pattern):
    (warning,) = check([pattern])

    assert warning.id == "orbit_sdk.W031"
    assert "'/orbit'" in warning.msg and 'path("orbit/"' in warning.hint
