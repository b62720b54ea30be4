"""The ASGI application, for tools that require one.

Run a node with `manage.py orbit_serve` instead. It serves HTTP from a bounded thread pool, whereas Django under plain
ASGI opens a database connection for every request.
"""

import os

from django.core.asgi import get_asgi_application

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "orbit_project.settings")

application = get_asgi_application()
