"""What a node costs while it has nothing to do."""

import pytest

from tasks_app.databases.transactions import database_now_us
from tasks_app.domain.plans.firing import fire_due
from tasks_app.domain.queries.event_feed import has_new_events
from tasks_app.domain.upkeep.fairness_keys import KeyUpkeep
from tasks_app.domain.upkeep.rechecks import recheck_resource_keys
from tasks_app.models import Task
from tests.support.domain.query_costs import statements
from workers_app.event_tail import EventTail


@pytest.mark.parametrize(("poll", "count_max"), [(fire_due, 1), (recheck_resource_keys, 1), (KeyUpkeep().step, 2)])
def test_an_empty_poll_spends_no_statement_on_the_clock(tenant, poll, count_max):
    with statements() as sent:
        assert not poll()
    assert len(sent) <= count_max, sent


def test_polling_the_events_of_other_nodes_takes_one_statement(tenant):
    tail, now_us = EventTail(), database_now_us()
    tail.read(now_us)
    with statements() as sent:
        assert tail.read(now_us) == []
    assert len(sent) <= 1, sent


def test_polling_the_feed_takes_one_statement(tenant):
    with statements() as sent:
        assert not has_new_events(tenant.namespace_id, after=0)
    assert len(sent) <= 1, sent


def test_translated_labels_do_not_each_keep_a_class_in_memory():
    assert len({type(field.verbose_name) for field in Task._meta.fields}) <= 3
