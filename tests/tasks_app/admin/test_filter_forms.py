"""The filter form of each list, as a browser without scripts sends it."""

import re

from django.contrib.auth.models import User
from django.test import Client

from tests.tasks_app.admin.world import World, pages


def test_every_filter_form_can_be_sent_and_its_empty_fields_change_nothing(world: World):
    world.failed()
    client = Client()
    client.force_login(User.objects.create_superuser("root"))
    sent = set()
    for address in [page.address("changelist") for page in pages() if page.list_filter]:
        plain = client.get(address)
        panel = plain.text.partition('id="changelist-filter"')[2].partition('id="orbit-refresh-failures"')[0]
        if names := re.findall(r'<(?:select|input type="text") name="(\w+)"', panel):
            assert 'id="filter-form"' in panel, address
            listing = client.get(address, dict.fromkeys(names, "")).context["cl"]
            assert (listing.result_list, listing.get_query_string()) == (plain.context["cl"].result_list, "?"), address
            sent.update(names)
    assert {"queue__queue_id__exact", "payload_text"} <= sent
