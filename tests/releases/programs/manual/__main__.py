"""`python -m manual PAGE`: runs the function of `checks` that is named after the page, in a new Django project."""

import sys
from pathlib import Path

import django
from django.conf import settings
from django.core.management import call_command

sys.path.insert(0, str(Path(__file__).parents[1]))
settings.configure(
    SECRET_KEY="only for tests, and longer than 32 characters",
    INSTALLED_APPS=["django.contrib.contenttypes", "django.contrib.auth", "orbit_sdk.contrib.django", "manual"],
    DATABASES={
        "default": {
            "ENGINE": "django.db.backends.sqlite3",
            "NAME": "db.sqlite3",
            "OPTIONS": {"timeout": 30, "transaction_mode": "IMMEDIATE", "init_command": "PRAGMA synchronous=OFF"},
        }
    },
    MIGRATION_MODULES={"contenttypes": None, "auth": None},
    EMAIL_BACKEND="django.core.mail.backends.locmem.EmailBackend",
    TASKS={"default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "QUEUES": ["default", "imports"]}},
)
django.setup()
call_command("migrate", run_syncdb=True, verbosity=0)

from manual import checks  # noqa: E402
from manual.page import Page  # noqa: E402

page = Page(Path(sys.argv[1]))
getattr(checks, page.path.stem.lower().replace("-", "_"))(page, page.module)
print("not run:", sorted(page.not_run))
