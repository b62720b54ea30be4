# A project has this file as `shop/backend.py`.
from orbit_sdk.contrib.django import OrbitBackend
from shop.caller import caller


class CallerBackend(OrbitBackend):
    def enqueue(self, task, args, kwargs):
        return super().enqueue(task, args, {**caller(), **kwargs})

    def enqueue_many(self, task, calls):
        return super().enqueue_many(task, [(args, {**caller(), **kwargs}) for args, kwargs in calls])
