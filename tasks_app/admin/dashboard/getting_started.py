"""Builds the dashboard's checklist, which leads from an empty installation to its first task.

No progress is stored: whether a step is done follows from the objects that exist.
"""

import json
from dataclasses import dataclass, replace
from typing import Final

from django.db.models import Model, Q, QuerySet
from django.http import HttpRequest
from django.urls import reverse
from django.utils.http import urlencode
from django.utils.translation import gettext_lazy as _

from tasks_app.admin.forms.actions import StrOrPromise, operator_of_request
from tasks_app.contract import celery_calls
from tasks_app.contract.publication import pip_argument
from tasks_app.contract.version import VERSION
from tasks_app.databases.transactions import database_now_us
from tasks_app.domain.operators.rights import Operator, Right
from tasks_app.domain.reports.attention import filter_by_tenants
from tasks_app.domain.tenants.credentials import derived_credentials
from tasks_app.models import Application, Credential, EventHead, Handler, Namespace, Queue, Task
from tasks_app.states import Action, TaskState

NEW_INSTALLATION_MAX: Final = 100  # An installation with more queues or unfinished tasks is not new.
EXAMPLE_HANDLER: Final = "hello"

_PAST_WAITING: Final = [state for state in TaskState.values if state not in (TaskState.READY, TaskState.SCHEDULED)]
_WORKER_PROGRAM: Final = """\
from orbit_sdk import Worker

worker = Worker.from_env(queues=[{queue}])

@worker.handler("{handler}")
def hello(ctx, payload):
    return {{"received": payload}}

worker.run()"""
_WORKER_COMMAND: Final = """\
pip install {sdk}
ORBIT_CREDENTIALS_FILE=orbit.credentials.json python worker.py"""


@dataclass(frozen=True, slots=True)
class ChecklistItem:
    title: StrOrPromise
    text: StrOrPromise
    is_done: bool
    is_possible: bool  # the objects that it needs exist
    address: str | None = None  # None if the step has no form, or the operator lacks the permission
    subject: str = ""  # the name of the object that the step has created
    code: tuple[str, ...] = ()  # code samples to show
    has_form: bool = True
    is_next: bool = False


def steps(request: HttpRequest) -> list[ChecklistItem]:
    """Returns no steps once a task of the user's tenants has started or ended."""
    operator = operator_of_request(request)
    if not request.user.has_perm("tasks_app.view_queue") or not is_new(operator):
        return []
    checklist = _steps_of(operator)
    upcoming = next((step for step in checklist if not step.is_done), None)
    return [replace(step, is_next=step is upcoming) for step in checklist]


def _steps_of(operator: Operator) -> list[ChecklistItem]:
    is_restricted = operator.application_ids is not None
    application, namespace, queue = _being_set_up(operator)
    credentials = _worker_credentials(queue)
    has_credential = credentials.exists()

    def form(right: Right, model: str, action: str, **initial: Model | str | None) -> str | None:
        may_use = operator.may(right) and f"tasks_app.view_{model}" in operator.rights
        if not may_use or (right is Right.CREATE_TENANTS and is_restricted):
            return None
        query = {name: str(getattr(value, "pk", value)) for name, value in initial.items() if value is not None}
        return f"{reverse(f'admin:tasks_app_{model}_create', args=[action])}?{urlencode(query)}"

    *setup, worker, task = [
        ChecklistItem(
            _("Add application"),
            _("The project or customer that the tasks belong to."),
            is_done=application is not None,
            subject=application.name if application else "",
            is_possible=True,
            address=form(Right.CREATE_TENANTS, "application", "add"),
        ),
        ChecklistItem(
            _("Add namespace"),
            _("A separate set of queues and tasks, such as one environment."),
            is_done=namespace is not None,
            subject=namespace.name if namespace else "",
            is_possible=application is not None,
            address=form(Right.CREATE_TENANTS, "namespace", "add", application=application),
        ),
        ChecklistItem(
            _("Add queue"),
            _("It holds tasks until a worker runs them."),
            is_done=queue is not None,
            subject=queue.name if queue else "",
            is_possible=namespace is not None,
            address=form(Right.CREATE_QUEUE, "queue", "add", namespace=namespace, name="default"),
        ),
        ChecklistItem(
            _("Create credential"),
            _("The token that a worker connects with. Download it as a credentials file."),
            is_done=has_credential,
            is_possible=queue is not None,
            address=form(
                Right.MANAGE_CREDENTIALS, "credential", "add", namespace=queue and queue.namespace_id, preset="worker"
            ),
        ),
        ChecklistItem(
            _("Start a worker"),
            _("The program that takes tasks from the queue and runs them."),
            is_done=credentials.exclude(last_used_at=None).exists(),
            is_possible=has_credential,
            code=() if queue is None else (_worker_program(queue), _worker_command()),
            has_form=False,
        ),
        ChecklistItem(
            _("Submit task"),
            _("The task waits in the queue until a worker with its handler runs it."),
            is_done=queue is not None and queue.unfinished > 0,
            is_possible=queue is not None,
            address=form(Right.SUBMIT_TASK, "task", "submit", queue=queue, handler=EXAMPLE_HANDLER),
        ),
    ]
    if namespace is not None and _belongs_to_project(namespace):
        start = _("Run “celery worker” if your project uses Celery, or else “manage.py orbit”.")
        send = _("Call delay() on a Celery task, or enqueue() on a Django task.")
        worker = replace(worker, text=start, code=())
        task = replace(task, title=_("Send a task from your project"), text=send, address=None, has_form=False)
    return [*setup, worker, task]


def _belongs_to_project(namespace: Namespace) -> bool:
    """Whether a Django or Celery project uses the namespace.

    Such a project needs other instructions: its workers lack the example's handler, and the form cannot submit its
    Celery tasks.
    """
    celery_handlers = Handler.objects.filter(namespace=namespace, handler_version=celery_calls.VERSION)
    # Only a Django project has a derived credential, which it computes from its own secret.
    return derived_credentials(namespace.pk).exists() or celery_handlers.exists()


def _being_set_up(operator: Operator) -> tuple[Application | None, Namespace | None, Queue | None]:
    """Picks a queue with unfinished tasks, or else the object that was added last, with its owners."""
    application_ids = operator.application_ids
    application = filter_by_tenants(Application.objects.order_by("-pk"), "application_id", application_ids).first()
    namespace = filter_by_tenants(Namespace.objects.order_by("-pk"), "application_id", application_ids).first()
    queue = _queues_of(operator).order_by("-unfinished", "-pk").first()
    newest_id = max((row.pk for row in (application, namespace, queue) if row), default=None)  # IDs sort by time
    if queue and (queue.unfinished or queue.pk == newest_id):
        return queue.namespace.application, queue.namespace, queue
    if namespace and namespace.pk == newest_id:
        return namespace.application, namespace, None
    return application, None, None


def next_page(operator: Operator, model: type[Model], new_id: str) -> str:
    """Returns the address to open after an object was added: the checklist while it is shown, or else the object's."""
    if is_new(operator):
        return reverse("admin:index")
    return reverse(f"admin:tasks_app_{model._meta.model_name}_change", args=[new_id])


def is_new(operator: Operator) -> bool:
    """Whether no task of the operator's tenants has started or ended yet."""
    queues = _queues_of(operator).values_list("queue_id", "namespace_id", "unfinished")[: NEW_INSTALLATION_MAX + 1]
    unfinished_by_queue = {queue_id: count for queue_id, _namespace_id, count in queues}
    total = sum(unfinished_by_queue.values())
    if max(len(unfinished_by_queue), total) > NEW_INSTALLATION_MAX:
        return False
    tasks = Task.objects.filter(queue_id__in=list(unfinished_by_queue))
    if tasks.filter(state__in=_PAST_WAITING).exists():
        return False
    # A scheduled task with an attempt has started before, and now waits to run again.
    if total and tasks.filter(state=TaskState.SCHEDULED, attempts__gt=0).exists():
        return False
    # Retention may have deleted every task, but the event feed's position still shows that there were some.
    namespace_ids = {namespace_id for _queue_id, namespace_id, _count in queues}
    return total > 0 or not EventHead.objects.filter(namespace_id__in=namespace_ids, position__gt=0).exists()


def _queues_of(operator: Operator) -> QuerySet[Queue]:
    return filter_by_tenants(Queue.objects.filter(deleted_at=None), "application_id", operator.application_ids)


def _worker_credentials(queue: Queue | None) -> QuerySet[Credential]:
    if queue is None:
        return Credential.objects.none()
    return Credential.objects.filter(
        Q(expires_at=None) | Q(expires_at__gt=database_now_us()),
        Q(all_queues=True) | Q(queue_scope__queue=queue),
        namespace_id=queue.namespace_id,
        revoked_at=None,
        actions__contains=Action.WORKERS_CONSUME,
    )


def _worker_program(queue: Queue) -> str:
    return _WORKER_PROGRAM.format(queue=json.dumps(queue.name, ensure_ascii=False), handler=EXAMPLE_HANDLER)


def _worker_command() -> str:
    return _WORKER_COMMAND.format(sdk=pip_argument("orbit-sdk", VERSION))
