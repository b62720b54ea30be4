import json
import django
from django.conf import settings
from django.core.checks import run_checks
from django.http import HttpResponse
from django.test import Client
from django.urls import include, path

settings.configure(
    SECRET_KEY="k" * 50,
    ALLOWED_HOSTS=["testserver"],
    ADMINS=["ann@example.com"],
    ROOT_URLCONF="__main__",
    INSTALLED_APPS=["orbit_sdk.contrib.django"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.sqlite3"}},
    TASKS={"default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "OPTIONS": {"NODE": {}}}},
)
django.setup()
urlpatterns = [path("", lambda request: HttpResponse("shop")), path("orbit/", include("orbit_sdk.contrib.django.urls"))]
pages = {page: Client().get(page, follow=True).text for page in ("/", "/orbit/", "/orbit/admin/", "/orbit/project/")}
print(json.dumps(pages | {one.id: one.hint for one in run_checks(tags=["urls"], include_deployment_checks=True)}))
