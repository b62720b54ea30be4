"""The project's settings, which differ from the shop's only in the installed app."""

from tests.system.faults.shop.settings import *  # noqa: F403

INSTALLED_APPS = ["orbit_sdk.contrib.django", "tests.system.faults.teller"]
