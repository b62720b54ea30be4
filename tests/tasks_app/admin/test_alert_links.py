"""The pages that alerts link to."""

from django.test import Client

from tasks_app.domain.alerts.sending import Alerts
from tasks_app.domain.upkeep import observation
from tasks_app.states import TaskState
from tests.support.alerts import link_in, mailing
from tests.tasks_app import factories as f

SITE = "https://example.com/orbit"


def test_each_link_opens_the_page_of_its_problem(administrator: Client):
    tenant = f.make_tenant()
    f.submit(tenant, handler="lost.charge")
    f.lose(f.run_one(tenant, handlers=["lost.charge"]))
    dead = f.in_state(tenant, TaskState.FAILED)
    f.due(f.submit(tenant, queue_id=tenant.queue("slow-reports")), seconds_ago=3600)
    observation.observe_if_due()
    with mailing(SITE) as server:
        Alerts().step()
    for mail, shown in zip(server.got, ["lost.charge", "slow-reports", f.id_of(dead)], strict=True):
        page = administrator.get(link_in(mail).removeprefix(SITE))
        assert page.status_code == 200 and shown in page.content.decode(), mail["Subject"]
