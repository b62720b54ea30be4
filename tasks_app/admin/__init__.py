"""Admin pages of tenants, tasks and plans. Importing them registers them."""

from tasks_app.admin import audit, pages
from tasks_app.admin.plans import plan_admin
from tasks_app.admin.tasks import dead_letters, task_admin
from tasks_app.admin.tenants import applications, credentials, handlers, key_admin, namespaces, queues, webhooks
