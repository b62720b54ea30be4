"""The settings of `bank`, with the tasks of this project."""

from bank.settings import *  # noqa: F403
from bank.settings import TASKS

INSTALLED_APPS = ["orbit_sdk.contrib.django", "events"]
TASKS["default"]["QUEUES"] = ["default", "old"]
