"""A project that includes Orbit's admin site, with the settings that are most likely to get in its way."""

from tests.support.sdk.node_project import Project

PASSWORD = "a long enough password"
_SETTINGS = """
ALLOWED_HOSTS = ["127.0.0.1"]
ROOT_URLCONF = "urls"
STATIC_URL = "/static/"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
AUTH_USER_MODEL = "jobs.Member"
MIGRATION_MODULES = dict.fromkeys(["admin", "auth", "contenttypes"])
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
INSTALLED_APPS += [f"django.contrib.{app}" for app in ("admin", "auth", "contenttypes", "sessions", "messages")]
DATABASES["default"]["ATOMIC_REQUESTS"] = True
if "sqlite" in DATABASES["default"]["ENGINE"]:
    DATABASES["default"]["OPTIONS"]["transaction_mode"] = "IMMEDIATE"
CSRF_USE_SESSIONS = True
CONTENT_SECURITY_POLICY = {"DIRECTIVES": {"script-src": ["'self'"]}}
MIDDLEWARE = [
    "csp.middleware.CSPMiddleware",
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.locale.LocaleMiddleware",
    "django.middleware.common.CommonMiddleware",
    "urls.read_form",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.auth.middleware.LoginRequiredMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
]
PROCESSORS = [
    "django.template.context_processors.request",
    "django.contrib.auth.context_processors.auth",
    "django.contrib.messages.context_processors.messages",
]
ENGINE = "django.template.backends.django.DjangoTemplates"
TEMPLATES = [{"BACKEND": ENGINE, "APP_DIRS": True, "OPTIONS": {"context_processors": PROCESSORS}}]
TASKS |= {alias: {**TASKS["default"], "OPTIONS": {"NODE": node}} for alias, node in json.loads(os.getenv("MORE", "[]"))}
"""
_FILES = {
    "urls.py": """
from django.conf import settings
from django.conf.urls.i18n import i18n_patterns
from django.contrib import admin
from django.urls import include, path

SITE = "orbit_sdk.contrib.django.urls"
urlpatterns = [path(f"{one}/", include(SITE, namespace=one), {"backend": one}) for one in list(settings.TASKS)[1:]]
urlpatterns += i18n_patterns(
    path("admin/", admin.site.urls), path("orbit/", include(SITE)), prefix_default_language=False
)

def read_form(get_response):
    def middleware(request):
        request.POST
        return get_response(request)
    return middleware
""",
    "jobs/models.py": """
import uuid
from django.contrib.auth.models import AbstractUser
from django.db import models

class Member(AbstractUser):
    id = models.UUIDField(primary_key=True, default=uuid.uuid4)
    email = models.EmailField(unique=True)
    username = None
    USERNAME_FIELD, REQUIRED_FIELDS = "email", []
""",
    # It serves one request at a time, like a sync worker, and evaluates its input as `Project.web` expects.
    "web.py": f"""
import json, os, sys, threading
os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
from django.core.wsgi import get_wsgi_application
application = get_wsgi_application()
from django.contrib.auth.models import Permission
from django.contrib.staticfiles.handlers import StaticFilesHandler
from django.core.servers.basehttp import ThreadedWSGIServer, WSGIRequestHandler
from jobs.models import Member
from jobs.tasks import broken

def grant(email, codenames):
    member, is_new = Member.objects.get_or_create(email=email, is_staff=True)
    if is_new:
        member.set_password({PASSWORD!r})
        member.save()
    member.user_permissions.set(Permission.objects.filter(codename__in=codenames))

def one_at_a_time(environ, start, lock=threading.Lock(), handler=StaticFilesHandler(application)):
    with lock:
        return handler(environ, start)

server = ThreadedWSGIServer(("127.0.0.1", 0), WSGIRequestHandler)
server.set_app(one_at_a_time)
threading.Thread(target=server.serve_forever, daemon=True).start()
for line in sys.stdin:
    print(json.dumps(eval(line)), flush=True)
""",
    "jobs/tasks.py": """
from orbit_sdk.contrib.django import task

@task(retry=1)
def broken():
    raise ValueError("out of paper")
""",
}


def mount_site(project: Project) -> None:
    """The variable MORE may list further backends as pairs of an alias and a NODE. Each is mounted at its alias."""
    with (project.folder / "settings.py").open("a") as settings:
        settings.write(_SETTINGS)
    for name, text in _FILES.items():
        (project.folder / name).write_text(text)
    project.manage("migrate", "--run-syncdb")
