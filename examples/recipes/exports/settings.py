TASKS = {
    "default": {
        "BACKEND": "orbit_sdk.contrib.django.OrbitBackend",
        "QUEUES": ["default", "bulk"],
        "OPTIONS": {"NODE": {}, "QUEUE_LIMITS": {"bulk": {"max_running": 2}}},
    }
}
