"""Reads a result while it is imported, so that gunicorn's workers inherit an open connection to Orbit."""

import os

from django.core.wsgi import get_wsgi_application
from django.db import connections

application = get_wsgi_application()

if "CMS_EARLIER_RESULT" in os.environ:
    from django_tasks import default_task_backend

    default_task_backend.get_result(os.environ["CMS_EARLIER_RESULT"])
    connections.close_all()
