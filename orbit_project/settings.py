"""Django settings. The package `config` reads and validates the values that an operator can set."""

import os
import sys
from datetime import timedelta
from pathlib import Path

from orbit_project.config.configuration import ConfigurationError, load
from orbit_project.config.databases import database_settings, driver_problem
from orbit_project.config.logs import is_tracing_enabled, logging_settings
from orbit_project.operators_site.layout import UNFOLD as UNFOLD
from tasks_app import limits

PACKAGE = Path(__file__).resolve().parent
IS_CHECKOUT = (PACKAGE.parent / "manage.py").exists()
# Contains the templates and translations. In an installed package they are inside the package (setup.py).
BASE_DIR = PACKAGE.parent if IS_CHECKOUT else PACKAGE
DATA_DIR = BASE_DIR if IS_CHECKOUT else Path.cwd()

try:
    ORBIT = load(os.environ, base=DATA_DIR)
except ConfigurationError as error:
    sys.stderr.write(f"orbit: invalid settings; nothing was started\n{error}\n")
    raise SystemExit(2) from None
# `load` does not check this, because a user's Django project also calls it, on web machines that need no driver.
if problem := driver_problem([ORBIT.database_url, *(outbox.database for outbox in ORBIT.outboxes)]):
    sys.stderr.write(f"orbit: no database driver; nothing was started\n{problem}\n")
    raise SystemExit(2)

DEBUG = ORBIT.debug
SECRET_KEY = ORBIT.secret_key
ALLOWED_HOSTS = list(ORBIT.allowed_hosts)

INSTALLED_APPS = [
    "django_otp",
    "django_otp.plugins.otp_totp",
    "django_otp.plugins.otp_static",
    "orbit_project",  # after the apps whose pages it removes from the admin site
    "tasks_app",
    "workers_app",
    "lifecycle_app",
    "unfold.apps.BasicAppConfig",  # before the admin, whose templates it replaces
    "unfold.contrib.filters",
    "orbit_project.operators_site.apps.OperatorsSiteConfig",  # django.contrib.admin
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.sessions",
    "django.contrib.messages",
    "django.contrib.staticfiles",
    "axes",
    "channels",
    "rest_framework",
    "drf_spectacular",
    "drf_spectacular_sidecar",
]
# The development commands in tools/ are not packaged. An editable installation has the folder but cannot import it.
if IS_CHECKOUT and (BASE_DIR / "tools").is_dir() and BASE_DIR in [Path(entry).resolve() for entry in sys.path]:
    INSTALLED_APPS.append("tools")

MIDDLEWARE = [
    "tasks_app.api.middleware.RequestContextMiddleware",
    "orbit_project.operators_site.prefix.PrefixMiddleware",
    "orbit_project.operators_site.middleware.PageHeadersMiddleware",
    "django.middleware.security.SecurityMiddleware",
    "whitenoise.middleware.WhiteNoiseMiddleware",
    "orbit_project.operators_site.middleware.PageSessionMiddleware",
    "orbit_project.operators_site.middleware.PageLocaleMiddleware",
    "django.middleware.common.CommonMiddleware",
    "tasks_app.admin.display.control_characters.EscapeControlsMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "orbit_project.operators_site.middleware.PageAuthenticationMiddleware",
    "orbit_project.operators_site.project_login.ProjectLoginMiddleware",
    "orbit_project.operators_site.middleware.PageMessageMiddleware",
    "django.middleware.clickjacking.XFrameOptionsMiddleware",
    "axes.middleware.AxesMiddleware",  # last, because it replaces the response to a locked-out login
]

ROOT_URLCONF = "orbit_project.urls"
WSGI_APPLICATION = "orbit_project.wsgi.application"
ASGI_APPLICATION = "orbit_project.asgi.application"
APPEND_SLASH = False  # an API path with a wrong trailing slash gets 404, not a redirect

TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        # In an installed package, APP_DIRS already finds the templates. If their folder were listed twice, a template
        # that extends its own name would apply twice.
        "DIRS": [BASE_DIR / "templates"] if IS_CHECKOUT else [],
        "APP_DIRS": True,
        "OPTIONS": {
            "context_processors": [
                "django.template.context_processors.request",
                "django.contrib.auth.context_processors.auth",
                "django.contrib.messages.context_processors.messages",
            ],
            "builtins": ["tasks_app.admin.links"],
        },
    }
]

CACHES = {
    "default": {
        "BACKEND": "django.core.cache.backends.locmem.LocMemCache",
        "KEY_FUNCTION": "orbit_project.operators_site.prefix.cache_key",
    }
}

DATABASES = {"default": database_settings(ORBIT.database_url, base=DATA_DIR)}
SILENCED_SYSTEM_CHECKS = [
    "fields.W163",  # SQLite keeps no comments on columns and tables; the server databases do
    "models.W046",  # the same, for tables
    "security.W004",  # the proxy terminates TLS, redirects to HTTPS and sets HSTS
    "security.W008",  # the same, for the redirect
]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"

REST_FRAMEWORK = {
    "DEFAULT_SCHEMA_CLASS": "drf_spectacular.openapi.AutoSchema",
    # The views in tasks_app/api set these explicitly, so that nothing is inherited by accident.
    "DEFAULT_AUTHENTICATION_CLASSES": [],
    "DEFAULT_PERMISSION_CLASSES": [],
    "DEFAULT_RENDERER_CLASSES": ["rest_framework.renderers.JSONRenderer"],
    "DEFAULT_PARSER_CLASSES": [],
    "UNAUTHENTICATED_USER": None,
    "UNAUTHENTICATED_TOKEN": None,
}
SPECTACULAR_SETTINGS = {
    "TITLE": "Orbit",
    "VERSION": "1",
    "OAS_VERSION": "3.1.1",
    "SERVERS": [{"url": "/", "description": "The node that serves this document."}],
    "SORT_OPERATIONS": False,  # keep the order of the URLs, with tasks first
    "SERVE_INCLUDE_SCHEMA": False,
    "POSTPROCESSING_HOOKS": ["tasks_app.api.description.openapi.complete"],
    "SWAGGER_UI_DIST": "SIDECAR",
    "SWAGGER_UI_FAVICON_HREF": "SIDECAR",
    "REDOC_DIST": "SIDECAR",
}
# Django gets the limit of forms, which is the largest. The server enforces the smaller limits of other paths as the
# body streams in.
DATA_UPLOAD_MAX_MEMORY_SIZE = limits.FORM_BODY_BYTES_MAX

COOKIE_PREFIX = "orbit_node_"  # keeps the cookies apart from those of another Django site on the same host
SESSION_COOKIE_NAME = f"{COOKIE_PREFIX}sessionid"
CSRF_COOKIE_NAME = f"{COOKIE_PREFIX}csrftoken"
LANGUAGE_COOKIE_NAME = f"{COOKIE_PREFIX}django_language"
MESSAGE_STORAGE = "orbit_project.operators_site.prefix.MessageStorage"
SESSION_COOKIE_SECURE = CSRF_COOKIE_SECURE = LANGUAGE_COOKIE_SECURE = not DEBUG
SESSION_COOKIE_HTTPONLY = CSRF_COOKIE_HTTPONLY = True
SESSION_COOKIE_SAMESITE = CSRF_COOKIE_SAMESITE = "Lax"
CSRF_FAILURE_VIEW = "orbit_project.operators_site.middleware.csrf_failure"
SECURE_CONTENT_TYPE_NOSNIFF = True
SECURE_REFERRER_POLICY = "same-origin"
SECURE_CROSS_ORIGIN_OPENER_POLICY = "same-origin"
X_FRAME_OPTIONS = "DENY"
PASSWORD_HASHERS = [
    "django.contrib.auth.hashers.Argon2PasswordHasher",
    "django.contrib.auth.hashers.PBKDF2PasswordHasher",
]
AUTH_PASSWORD_VALIDATORS = [
    {"NAME": f"django.contrib.auth.password_validation.{name}"}
    for name in ("UserAttributeSimilarityValidator", "MinimumLengthValidator", "CommonPasswordValidator")
]
FORMAT_MODULE_PATH = ["orbit_project.formats"]
LOGIN_URL = "admin:login"
LOGIN_REDIRECT_URL = "admin:index"  # for users who open the login page directly
AUTHENTICATION_BACKENDS = [
    "axes.backends.AxesStandaloneBackend",
    "django.contrib.auth.backends.ModelBackend",
    "orbit_project.operators_site.permissions.ImpliedViewsBackend",
]
AXES_FAILURE_LIMIT = 5
AXES_COOLOFF_TIME = timedelta(minutes=10)
AXES_LOCKOUT_PARAMETERS = [["username", "ip_address"]]
AXES_CLIENT_IP_CALLABLE = "orbit_project.operators_site.logins.client_address"
AXES_RESET_ON_SUCCESS = True
AXES_HTTP_RESPONSE_CODE = 429
AXES_ENABLE_ADMIN = False  # its admin pages allow editing; Orbit's own are read-only
AXES_VERBOSE = False
OTP_TOTP_ISSUER = "Orbit"

USE_TZ = True
TIME_ZONE = "UTC"
USE_I18N = True
LANGUAGE_CODE = "en"
LANGUAGES = [("en", "English"), ("zh-hans", "简体中文")]
LOCALE_PATHS = [BASE_DIR / "locale"]

# -- Static files: served directly from the packages
STATIC_URL = "/static/"
WHITENOISE_USE_FINDERS = True
WHITENOISE_AUTOREFRESH = False
# `collectstatic` is optional: it copies the files for a proxy to serve. STATIC_ROOT stays unset, so a node never reads
# that copy, which may be missing or outdated.
STORAGES = {
    "default": {"BACKEND": "django.core.files.storage.FileSystemStorage"},
    "staticfiles": {
        "BACKEND": "orbit_project.operators_site.prefix.PrefixedStaticStorage",
        "OPTIONS": {"location": DATA_DIR / "var" / "static"},
    },
}

TRACES_WANTED = is_tracing_enabled(os.environ)
METRICS_ARE_SHARED = "PROMETHEUS_MULTIPROC_DIR" in os.environ
LOGGING = logging_settings(log_format=ORBIT.log_format, log_level=ORBIT.log_level)
