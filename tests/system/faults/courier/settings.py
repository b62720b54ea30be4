"""The project's settings, which differ from the shop's only in the installed app and the queues."""

from tests.system.faults.shop.settings import *  # noqa: F403

INSTALLED_APPS = ["orbit_sdk.contrib.django", "tests.system.faults.courier"]
TASKS = {"default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "QUEUES": ["default", "wide", "narrow"]}}
