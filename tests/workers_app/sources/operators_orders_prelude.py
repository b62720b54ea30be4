# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F401
from django.contrib.auth.models import User
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.operators import bulk, rights
from tasks_app.domain.tenants import credentials, handlers
from tasks_app.models import BulkVerb, Task

handler = Task.objects.first().handler
principal = credentials.operator_of(handler.namespace_id)
