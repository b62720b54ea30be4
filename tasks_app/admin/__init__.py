"""The admin pages of tenants, tasks and plans. Importing them registers them.

Pages are read-only. Every change is an *action*, usually on one object, its *target*.

- An *operator* is the user, with their rights and tenants. `Tenants` are application IDs, or None for all.
- A *project user* has signed in to a trusted Django project, which signs their requests. They have no account in Orbit.
- A *panel* is the summary at the top of an object's page.
- An *address* is a URL, and a *tone* is the color of a status.
- The *theme* is django-unfold.
"""

from tasks_app.admin import audit, pages
from tasks_app.admin.plans import plan_admin
from tasks_app.admin.tasks import task_admin
from tasks_app.admin.tenants import applications, credentials, handlers, key_admin, namespaces, queues, webhooks
