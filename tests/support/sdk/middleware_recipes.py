"""The middleware guide's code, and the settings to run it in a project."""

import re

from tests.support.sdk.django_project import SECONDS
from tests.support.server import ROOT

GUIDE = (ROOT / "docs/guides/middleware.md").read_text()
RECIPES = dict(re.findall(r"```python\n# (shop/\w+\.py)\n(.*?)```", GUIDE, re.DOTALL))
SETTINGS = """
import json, sentry_sdk
from sentry_sdk.transport import Transport

class ToFile(Transport):
    def capture_envelope(self, envelope):
        if (event := envelope.get_event()) is not None:
            with open("sentry", "a") as events:
                events.write(json.dumps(event) + "\\n")

sentry_sdk.init(dsn="http://key@sentry.invalid/1", transport=ToFile)
TASKS["default"]["BACKEND"] = "shop.backend.CallerBackend"
TASKS["default"]["OPTIONS"] = {
    "MIDDLEWARE": [
        "shop.middleware.log_duration", "orbit_sdk.contrib.sentry.report_to_sentry", "shop.caller.restore_caller"
    ]
}
"""


def settled(project, name):
    def find():
        return list(project.client.list_tasks(handler=f"shop.tasks.{name}"))

    project.wait(find)
    return project.client.wait_task(find()[0].task_id, timeout=SECONDS)
