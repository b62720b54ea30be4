"""The settings of a project with `NODE`, together with those that the guides show."""

import os

from base_settings import *  # noqa: F403
from base_settings import OPTIONS, TASKS

from tests.guides.examples import PAGES, define, guide

INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "orbit_sdk.contrib.django", "shop"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
EMAIL_BACKEND = "django.core.mail.backends.console.EmailBackend"
TASKS["strict"] = TASKS["default"] | {
    "OPTIONS": {
        "NODE": OPTIONS["NODE"] | {"NAMESPACE": "strict", "BIND": os.environ["STRICT_BIND"]},
        "POLICY": "STRICT",
    }
}

queues = {"default", "imports", "work"}
middleware = ["orbit_sdk.contrib.sentry.report_to_sentry"]
limits = {}
for page in PAGES:
    for code in guide(page).programs:
        if code.removeprefix("# settings.py\n").startswith("TASKS = "):
            shown = define({}, page, code)["TASKS"]["default"]
            assert "NODE" in shown["OPTIONS"], page
            queues.update(shown.get("QUEUES", ()))
            middleware += shown["OPTIONS"].get("MIDDLEWARE", ())
            limits |= shown["OPTIONS"].get("QUEUE_LIMITS", {})
            OPTIONS.update(shown["OPTIONS"] | {"NODE": OPTIONS["NODE"], "MIDDLEWARE": middleware})
OPTIONS["QUEUE_LIMITS"] = limits
TASKS["default"]["QUEUES"] = sorted(queues)
