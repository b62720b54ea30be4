"""The middleware guide's code, a backend that adds an argument to each call, and the settings to run them."""

import re

from tests.support.programs import program_source
from tests.support.sdk.django_project import SECONDS
from tests.support.server import ROOT

GUIDE = (ROOT / "docs/guides/middleware.md").read_text()
RECIPES = dict(re.findall(r"```python\n# (shop/\w+\.py)\n(.*?)```", GUIDE, re.DOTALL))
RECIPES["shop/caller.py"] = program_source(__file__, "middleware_recipes_caller")
RECIPES["shop/backend.py"] = program_source(__file__, "middleware_recipes_backend")
SETTINGS = program_source(__file__, "middleware_recipes_settings")


def settled(project, name):
    def find():
        return list(project.client.list_tasks(handler=f"shop.tasks.{name}"))

    project.wait(find)
    return project.client.wait_task(find()[0].task_id, timeout=SECONDS)
