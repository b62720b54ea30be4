# This source follows `node_project_settings.py`, which defines some of its names.
# ruff: noqa: F821
INSTALLED_APPS += [f"django.contrib.{app}" for app in ("auth", "contenttypes", "sessions")] + ["shop"]
ALLOWED_HOSTS = ["127.0.0.1"]
ROOT_URLCONF = "shop.views"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
MIGRATION_MODULES = dict.fromkeys(["auth", "contenttypes"])
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
]
TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True}]
EMAIL_BACKEND = "django.core.mail.backends.filebased.EmailBackend"
EMAIL_FILE_PATH = "mail"
MEDIA_ROOT = "media"
