"""The shop's settings with Celery added. Only this module and `celery.py` need the SDK's extra `celery`."""

from shop.settings import *  # noqa: F403
from shop.settings import INSTALLED_APPS, TASKS

INSTALLED_APPS += ["orbit_sdk.contrib.celery"]
TASKS["default"]["OPTIONS"]["CELERY_APP"] = "shop.celery"
CELERY_BROKER_URL = "orbit://"
