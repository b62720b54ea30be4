"""Admin pages of tenants, tasks and plans. Importing them registers them."""

from tasks_app.admin import (
    applications,
    audit,
    credentials,
    dead_letters,
    namespaces,
    pages,
    plans,
    queues,
    tasks,
    webhooks,
)
