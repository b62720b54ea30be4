"""Fixtures of the operators' site: users of each group, and a tenant with everything that an operator meets."""

import itertools
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from django.contrib.auth.models import Group, Permission, User
from django.core.cache import cache
from django.test import Client
from django.utils import translation

from tests.tasks_app.admin.world import World
from tests.tasks_app.factories import Tenant

_numbers = itertools.count(1)


@pytest.fixture
def world(tenant: Tenant) -> World:
    cache.clear()
    return World(tenant)


@pytest.fixture
def client_of(database: None) -> Callable[..., Client]:
    """`client_of("operator")`: a logged-in member of that group; `rights` gives single permissions instead."""

    def make(group: str | None = None, *, rights: tuple[str, ...] = (), language: str = "en", **more: Any) -> Client:
        user = User.objects.create_user(f"{group or 'user'}-{next(_numbers)}", is_staff=True)
        if group is not None:
            user.groups.add(Group.objects.get(name=group))
        user.user_permissions.set(Permission.objects.filter(codename__in=rights))
        client = Client(headers={"accept-language": language}, **more)
        client.force_login(user)
        client.user = user  # type: ignore[attr-defined]
        return client

    return make


@pytest.fixture
def viewer(client_of: Callable[..., Client]) -> Client:
    return client_of("viewer")


@pytest.fixture
def operator(client_of: Callable[..., Client]) -> Client:
    return client_of("operator")


@pytest.fixture
def administrator(client_of: Callable[..., Client]) -> Client:
    return client_of("admin")


@pytest.fixture(autouse=True)
def english() -> Iterator[None]:
    """A request leaves its language active in the thread."""
    with translation.override("en"):
        yield


@pytest.fixture(autouse=True)
def lasting_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    """The menu's counts are cached for the whole test, so that queries and pages do not depend on the clock."""
    monkeypatch.setattr("tasks_app.admin.dashboard.index.CACHE_SECONDS", 600)
    cache.clear()
