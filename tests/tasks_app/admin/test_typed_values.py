"""Forms and searches accept what the site displays and what people type."""

import json
from urllib.parse import urlencode

import pytest
from django.contrib.messages import get_messages
from django.utils import translation

from orbit_sdk.contrib.django.defining.payloads import Call, read_payload
from tasks_app.admin.display.json_viewer import pretty_print
from tasks_app.admin.forms import fields
from tasks_app.admin.forms.fields import Seconds, exact_duration, parse_ms
from tasks_app.admin.plans.plan_schedule import describe
from tasks_app.domain.plans.schedule import Interval
from tasks_app.models import Plan
from tests.support.admin.lists import found
from tests.support.admin.plan_forms import active, add, edit
from tests.tasks_app.admin.world import World
from tests.tasks_app.factories import submit


@pytest.mark.parametrize(
    ("typed", "minutes"),
    [("15 min", 15), ("1H", 60), ("1h30m", 90), ("1 hour, 5 minutes", 65), ("1.5h", 90), ("\uff15\xa0分钟", 5)],
)
def test_a_duration_can_be_typed_in_many_ways(typed, minutes):
    assert parse_ms(typed) == minutes * 60_000
    assert Seconds().clean(typed) == minutes * 60


@pytest.mark.parametrize("typed", ["5", "1h30", "1.000s", "1,5h", "1 month", "-1h", "0.5ms", "h", "1 000 s"])
def test_an_ambiguous_duration_is_refused(typed):
    assert parse_ms(typed) is None


@pytest.mark.parametrize("language", ["en", "zh-hans"])
@pytest.mark.parametrize("ms", [1_500, 90_000, 900_000, 3_600_000, 172_800_000])
def test_a_displayed_interval_can_be_entered(language, ms):
    with translation.override(language):
        assert parse_ms(describe(Interval(ms))) == parse_ms(exact_duration(ms)) == ms


def test_a_displayed_number_can_be_entered():
    assert fields.Integer().clean("1,000,000") == 1_000_000


@pytest.mark.each_engine
def test_json_is_found_however_it_is_spaced(world: World, operator, viewer):
    call = {"order": 4711, "names": ["Zoë Li", "b"]}
    layouts = [{}, {"separators": (",", ":")}, {"indent": "\t", "ensure_ascii": False}]
    wanted = {submit(world.tenant, payload=json.dumps(call, **layout)) for layout in layouts}
    submit(world.tenant, payload='{"order":1,"names":["ZoëLi","b"],"total":4711}')
    as_displayed = pretty_print(json.dumps(call, ensure_ascii=False))

    for term in ('"order": 4711', '"order":4711', '"names": [ "Zoë Li", "b" ]', as_displayed):
        for field in ("q", "payload_text"):
            assert set(found(operator, "?" + urlencode({field: term}))) == wanted, (field, term)
    assert found(viewer, "?" + urlencode({"q": '"order": 4711', "_by": "json"})) == []


def test_the_default_payload_of_a_plan_calls_a_django_task(world: World, administrator):
    add(administrator, world)
    assert read_payload(json.loads(active(Plan.objects.get()).task.payload)) == Call([], {}, priority=0)


def test_a_plan_with_a_mistyped_handler_gets_a_warning(world: World, administrator):
    world.ready(handler="shop.report", handler_version="v1")

    added = add(administrator, world, handler="shop.reprot")
    mistyped = edit(administrator, Plan.objects.get(), handler="shop.repor")
    corrected = edit(administrator, Plan.objects.get(), handler="shop.report")

    *warnings, success = (list(get_messages(one.wsgi_request))[-1] for one in (added, mistyped, corrected))
    assert all(one.level_tag == "warning" and "Did you mean “shop.report”?" in one.message for one in warnings)
    assert success.level_tag == "success"
