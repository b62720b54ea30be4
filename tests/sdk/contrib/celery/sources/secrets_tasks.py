# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F401
import datetime
import logging
import os
import time
from celery import Task, chord, shared_task
from celery.backends.cache import CacheBackend
from django.apps import apps
from django.contrib import admin
from django.db import transaction
from django.test import RequestFactory
from jobs import app
from orbit_sdk.contrib.celery.project import orbit_backend
from orbit_sdk.contrib.celery.worker import synchronizer
from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry

synchronizer.ROUTINE_SECONDS = 1


class Extras(logging.Handler):
    def emit(self, record):
        os.write(2, f"extra: {record.data}\n".encode())


logging.getLogger("celery.app.trace").addHandler(Extras())


class Hooked(Task):
    def on_failure(self, error, task_id, args, kwargs, info):
        logging.warning("%s failed with %s", task_id, args[0])


class Printing(CacheBackend):
    def set(self, key, value):
        os.write(2, f"stored: {self.decode(value)}\n".encode())


def run(self, token, then="pass", padding=None):
    logging.warning("%s got %s", self.request.id, token)
    if not self.request.retries:
        exec(then)
    return len(token)


def define(name, **options):
    return shared_task(name=name, bind=True, base=Hooked, **options)(run)


plain, secret = define("plain"), define("secret", orbit={"sensitive": True})
cached = define("cached", orbit={"sensitive": True}, backend=Printing(app, backend="memory", serializer="pickle"))


def client():
    return orbit_backend().client


def entry_of(name):
    return OutboxEntry.objects.filter(key__startswith=f"{name}:").latest("pk")


def task_of(name):
    task_id = entry_of(name).task_id
    return client().get_task(task_id) if task_id else None


def tables_with(text):
    return [model.__name__ for model in apps.get_models() if text in str(list(model._default_manager.values()))]


def is_in_outbox_admin(name):
    page, request = admin.site.get_model_admin(OutboxEntry), RequestFactory().get("/?request__contains=x")
    return ["request" in page.get_fields(request, entry_of(name)), entry_of(name) in page.get_queryset(request)]
