"""Favourites."""

import pytest

from lifecycle_app.domain import operations
from tasks_app.errors import NotFound
from tests.lifecycle_app.site import Site, confirm
from tests.tasks_app.factories import rows_of


def test_marking_and_taking_back_may_be_repeated(site: Site):
    site.submitted(7)
    made_now = [operations.add_favorite(site.namespace_id, 7, requester)[1] for requester in ("ana", "ana", "Ana")]
    assert made_now == [True, False, True]
    assert len(rows_of("orbit_favorite")) == 2
    operations.remove_favorite(site.namespace_id, 7, "ana")
    operations.remove_favorite(site.namespace_id, 7, "ana")
    assert len(rows_of("orbit_favorite")) == 1


def test_what_is_not_there_cannot_be_liked(site: Site):
    with pytest.raises(NotFound):
        operations.add_favorite(site.namespace_id, 7, "ana")
    site.deleted(7)
    with pytest.raises(NotFound):
        operations.add_favorite(site.namespace_id, 7, "ana")


def test_they_go_when_the_delete_is_confirmed_and_not_before(site: Site):
    _, node = site.delivered(7)
    site.submitted(8)
    operations.add_favorite(site.namespace_id, 7, "ana")
    operations.add_favorite(site.namespace_id, 8, "ana")
    delete_id = site.delete(7)
    assert len(rows_of("orbit_favorite")) == 2
    site.report(node, confirm(7, delete_id))
    assert len(rows_of("orbit_favorite")) == 1
