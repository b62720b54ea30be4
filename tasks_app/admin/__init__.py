"""The admin pages of tenants, tasks and plans. Importing them registers them.

Pages are read-only. Every change is an *action*, usually on one object, its *target*.

- An *operator* is the user, with their rights and tenants.
- A *tenant* is an application with its namespaces. `Tenants` are the IDs of those that a user may see, or None for all.
- A *panel* is the summary at the top of an object's page.
- A *plan* submits a task on a schedule.
- A *dead letter* is a failed task that has been neither replayed nor dismissed.
- The *theme* is django-unfold.
"""

from tasks_app.admin import audit, pages
from tasks_app.admin.plans import plan_admin
from tasks_app.admin.tasks import task_admin
from tasks_app.admin.tenants import applications, credentials, handlers, key_admin, namespaces, queues, webhooks
