TASKS = {
    "default": {
        "BACKEND": "orbit_sdk.contrib.django.OrbitBackend",
        "QUEUES": ["default", "webhooks"],
        "OPTIONS": {"NODE": {}, "QUEUE_LIMITS": {"webhooks": {"max_running": 8, "key_max_running": 2}}},
    }
}
