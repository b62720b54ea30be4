"""NUL, which PostgreSQL cannot store, finds nothing in searches and is refused in forms."""

import pytest
from axes.models import AccessAttempt
from django import forms
from django.contrib import admin
from django.contrib.auth.models import User
from django.test import Client
from django.urls import reverse

from tasks_app.admin.base import OrbitModelAdmin
from tests.support.admin.lists import csv_rows
from tests.support.in_turn import in_turn
from tests.tasks_app.admin.world import CASES, TASKS, World, address, form_of
from tests.tasks_app.factories import make_tenant, nothing_changes

pytestmark = pytest.mark.postgresql_only("The other engines accept NUL.")
TEXT = "a\0b"


def test_no_list_finds_it(world: World, administrator):
    world.failed()
    User.objects.filter(pk=administrator.user.pk).update(is_superuser=True)
    for model, page in admin.site._registry.items():
        listing = reverse(f"admin:{model._meta.app_label}_{model._meta.model_name}_changelist")
        if page.search_fields and isinstance(page, OrbitModelAdmin):
            assert not administrator.get(listing, {"q": TEXT}).context["cl"].result_list, listing
        assert administrator.get(f"{listing}a%00b/change/").status_code in (302, 404), listing


@in_turn("name", ["q", "handler_name", "worker", "code", "payload_text", "fairness_key", "task_id__in"])
def test_no_filter_or_export_finds_it(world: World, operator, name: str):
    world.failed()

    listing = operator.get(TASKS, {name: TEXT}).context["cl"]

    assert not listing.result_list
    assert listing.scan.errors or csv_rows(operator, f"?{name}=a%00b") == []


@in_turn("name", sorted(CASES))
def test_each_text_field_of_an_action_refuses_it(administrator, name: str):
    target = CASES[name].make(World(make_tenant()))
    form = administrator.get(address(name, target)).context["form"]
    texts = {one.name: TEXT for one in form.visible_fields() if isinstance(one.field, forms.CharField)}
    texts.pop("interval_ms", None)  # A plan with a cron schedule ignores it.
    if texts:
        entered = form_of(administrator, name, target) | texts
        with nothing_changes():
            assert administrator.post(address(name, target), entered).context["form"].errors.keys() >= texts.keys()


def test_a_login_with_it_is_refused_and_counted(database, settings):
    client = Client(headers={"cookie": f'{settings.SESSION_COOKIE_NAME}="session\\000key"'})
    for username in (TEXT, "ada"):
        entered = {"username": username, "password": "wrong", "code": TEXT}
        assert client.post(f"{reverse('admin:login')}?next=%00", entered).context["form"].errors

    assert [attempt.username for attempt in AccessAttempt.objects.all()] == ["ada"]
