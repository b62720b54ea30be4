MIDDLEWARE = [
    # …
    "shop.tenants.web_middleware",
]

TASKS = {
    "default": {
        "BACKEND": "orbit_sdk.contrib.django.OrbitBackend",
        "OPTIONS": {
            "NODE": {},
            "CURRENT_TENANT": "shop.tenants.current_tenant",
            "MIDDLEWARE": ["shop.tenants.task_middleware"],
        },
    }
}
