from django.test import TestCase
from orbit_sdk.testing import orbit_in_memory
from shop.tasks import confirm, notify, seen, ship


class Tests(TestCase):
    def test_tasks(self):
        with orbit_in_memory() as orbit:
            confirm.enqueue(), notify.enqueue(), ship.delay()
            orbit.run_pending()
        self.assertCountEqual(seen, ["confirm", "notify", "ship"])
