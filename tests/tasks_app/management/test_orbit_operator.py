"""`orbit_operator`: whose rows a user of the operators' site sees."""

from functools import partial

import pytest
from django.contrib.auth.models import User

from tasks_app.domain.operators import rights
from tests.tasks_app.factories import Tenant, make_tenant, rows_of
from tests.tasks_app.management.commands import failure, output


@pytest.fixture
def ada(db: None) -> User:
    return User.objects.create_user("ada", is_staff=True)


run, refusal = (partial(how, "orbit_operator") for how in (output, failure))


def test_a_user_is_tied_to_exactly_the_named_applications_and_untied_again(ada: User, tenant: Tenant):
    make_tenant(application="other")
    run("tie", "ada", "--application", "other")
    run("tie", "ada", "--application", "shop")
    assert rights.application_ids_of(ada.pk) == {tenant.application_id}
    assert "shop" in run("list")
    run("untie", "ada")
    assert rights.application_ids_of(ada.pk) is None
    assert "every application" in run("list")
    entries = rows_of("orbit_audit_entry", "action = 'operator.tie'")
    assert [entry.actor for entry in entries] == ["orbit_operator"] * 3


def test_what_is_not_there_is_named_and_nothing_changes(ada: User, tenant: Tenant):
    assert "no such user: grace" in refusal("tie", "grace", "--application", "shop")
    assert "no-such" in refusal("tie", "ada", "--application", "no-such")
    assert rights.application_ids_of(ada.pk) is None
