"""The recipe for outgoing webhooks, with receivers on the loopback interface."""

from concurrent.futures import ThreadPoolExecutor

import httpx2
import pytest

from examples.webhook_receiver import is_genuine
from tests.support.programs import program_source
from tests.support.receiver import Receiver

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.postgresql_only("is what the guides address")]


@pytest.fixture(scope="module")
def shop(start_recipe):
    after = {
        "settings.py": program_source(__file__, "outgoing_webhooks_settings"),
        "shop/tasks.py": "TIMEOUT_SECONDS = 120",  # A silent endpoint then keeps its slots for the whole test.
        "shop/views.py": program_source(__file__, "outgoing_webhooks_views"),
    }
    return start_recipe("outgoing-webhooks", after=after)


def register(shop, customer, receiver):
    """Create a customer with an endpoint, and return its secret."""
    user = f"User.objects.create(username={customer!r})"
    return shop.web(f"shop.tasks.Endpoint.objects.create(customer={user}, url={receiver.url!r}).secret")


def pay(shop, customer, order):
    response = httpx2.post(f"{shop.url}/{customer}/orders/{order}/pay/", trust_env=False, timeout=60)
    assert response.status_code == 204


def wait_for_all_deliveries(shop):
    tasks = "shop.tasks.deliver.get_backend().client.list_tasks(handler='shop.tasks.deliver')"
    shop.wait_until(f"{{task.state for task in {tasks}}} == {{'SUCCEEDED'}}")


def test_a_double_click_makes_one_delivery_whose_retry_after_a_deploy_has_the_same_id(shop):
    with Receiver() as receiver:
        receiver.answers = [307]
        receiver.answer_headers = {"Location": f"{receiver.url}/moved"}
        secret = register(shop, "ada", receiver)

        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda _: pay(shop, "ada", 7), range(2)))
        shop.wait_until(lambda: receiver.got)
        shop.deploy()
        wait_for_all_deliveries(shop)

    first, retry = receiver.got
    assert receiver.bodies == [{"type": "order.paid", "data": {"order": 7}}] * 2
    assert first.headers["webhook-id"] == retry.headers["webhook-id"] == "order-7-paid"
    assert int(retry.headers["webhook-timestamp"]) - int(first.headers["webhook-timestamp"]) >= 3
    assert is_genuine(secret, first.headers, first.body)
    assert is_genuine(secret, retry.headers, retry.body)


def test_a_silent_and_a_failing_endpoint_do_not_hold_up_another(shop):
    with Receiver() as silent, Receiver() as failing, Receiver() as healthy:
        silent.is_silent = True
        failing.answers = [503] * 1000
        for customer, receiver in (("silent", silent), ("failing", failing), ("healthy", healthy)):
            register(shop, customer, receiver)

        for customer in ("silent", "failing", "healthy"):
            for order in range(12):
                pay(shop, customer, order)

        shop.wait_until(lambda: len(healthy.got) >= 12 and len(failing.got) >= 12 and len(silent.got) >= 2)
        assert sorted(body["data"]["order"] for body in healthy.bodies) == list(range(12))
        assert len(silent.got) == 2
        shop.web("shop.tasks.Endpoint.objects.all().delete()")

    # The deliveries to the deleted endpoints end without another request.
    wait_for_all_deliveries(shop)


def test_an_endpoint_that_trickles_its_answer_loses_its_slot_at_the_timeout(shop):
    with (shop.folder / "shop/tasks.py").open("a") as tasks:
        print("TIMEOUT_SECONDS = 1", file=tasks)
    shop.deploy()
    with Receiver() as receiver:
        receiver.is_trickling = True
        register(shop, "slow", receiver)

        pay(shop, "slow", 1)

        shop.wait_until(lambda: len(receiver.got) >= 2)  # The retry begins although the first answer has not ended.
        receiver.is_trickling = False
        wait_for_all_deliveries(shop)
