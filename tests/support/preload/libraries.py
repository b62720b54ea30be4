"""Imports the large libraries that need no settings and open nothing that a fork must not share."""

import gc
import importlib

MODULES = (
    *("django.contrib.admin.utils", "django.contrib.staticfiles.finders", "django.core.management.commands.migrate"),
    *("django.db.backends.mysql.base", "django.db.backends.sqlite3.base", "django.test.client", "django.views.generic"),
    *("autobahn.twisted.websocket", "twisted.internet.asyncioreactor", "twisted.internet.ssl", "twisted.web.http"),
    *("h11", "httpcore2", "httpx2", "orbit_sdk", "rich.console", "typer", "unittest.mock", "websockets.asyncio.client"),
)
gc.set_threshold(20_000)
for name in MODULES:  # not `daphne.server`, which makes an event loop
    importlib.import_module(name)
gc.freeze()  # a collection in a fork would copy every page
