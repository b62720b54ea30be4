TASKS = {
    "default": {
        "BACKEND": "orbit_sdk.contrib.django.OrbitBackend",
        "QUEUES": ["default", "newsletter"],
        "OPTIONS": {"NODE": {}, "QUEUE_LIMITS": {"newsletter": {"start_rate": "1/100ms", "max_running": 4}}},
    }
}

MAILERS = {
    "default": {
        "BACKEND": "django.core.mail.backends.smtp.EmailBackend",
        "OPTIONS": {"host": "smtp.example.com", "timeout": 30},
    },
}
