"""Finds the problems that alerts report, such as stalled queues, and writes the text of an alert.

A description has only names, counts and times, because payloads, results and errors may contain secrets.

A queue is *stalled* if it is not paused, and at the last measurement (`upkeep/observation.py`) a task in it was
*starving*: due for longer than `ORBIT_STARVATION_ALERT_MS`. The first tasks of each lane, handler and tier show why. A
sequence is *halted* if its head has failed.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from itertools import islice
from typing import Final

from django.conf import settings
from django.db.models import Count, Max, QuerySet

from tasks_app.databases.index_hints import using_index
from tasks_app.databases.transactions import database_now_us, reading
from tasks_app.domain.core.records import stopped
from tasks_app.domain.queries.wait_reasons import Reason, explain_ready, has_worker
from tasks_app.domain.reports import halts
from tasks_app.domain.reports.statistics import ready_groups, ready_tasks_sql
from tasks_app.domain.unknown import PAGE_PATH, Cause, Incident, open_incidents
from tasks_app.domain.upkeep import observation
from tasks_app.instants import US_PER_MS, US_PER_SECOND, from_datetime, to_datetime
from tasks_app.models import Namespace, Queue, Task, TaskSequence
from tasks_app.states import TaskState

GATHER_SECONDS: Final = 5
NAMES_MAX: Final = 10
_CAUSES: Final = {
    Cause.WORKER_LOST: "the worker was lost",
    Cause.TIMEOUT: "the task did not stop at its timeout",
    Cause.REPORTED: "the task could not tell whether it took effect",
    Cause.RESTORED: "the database was restored from a backup",
    Cause.BEFORE_BACKUP: "the task had started before the backup from which the database was restored",
}

GROUPS_MAX: Final = 100  # combinations of lane, handler and tier that are examined in a queue
_NO_WORKER: Final = "no worker is connected to the queue"
_NO_HANDLER: Final = "no connected worker can run these tasks"
_BACKLOG: Final = "the workers do not keep up"
# Any other reason is reported as `_BACKLOG`. Those alternate during one backlog, and must not each cause an alert.
_REASONS: Final = {
    Reason.NO_COMPATIBLE_WORKER: _NO_HANDLER,
    Reason.QUEUE_HELD: "a snoozed task holds the queue",
    Reason.APPLICATION_LIMIT: "the application is at its limit of running tasks",
    Reason.QUEUE_LIMIT: "the queue is at its limit of running tasks",
    Reason.RESOURCE_KEY: "the tasks wait for their resource key",
    Reason.START_RATE: "the start rate is used up",
}
# Tasks that wait for these reasons do not explain a stall.
_ON_PURPOSE: Final = (
    Reason.HANDLER_PAUSED,
    Reason.KEY_PAUSED,
    Reason.KEY_HELD,
    Reason.KEY_LIMIT,
    Reason.KEY_START_RATE,
)


class Kind(StrEnum):
    INCIDENTS = "INCIDENTS"
    DEAD_LETTERS = "DEAD_LETTERS"
    STALLED_QUEUES = "STALLED_QUEUES"
    REFUSALS = "REFUSALS"  # entries that Orbit refused, which only the project's workers can describe


# the subject for one item, that for several, and the page that lists them
_WORDING: Final = {
    Kind.INCIDENTS: ("task has an unknown outcome", "tasks have an unknown outcome", PAGE_PATH),
    Kind.DEAD_LETTERS: ("dead letter", "dead letters", "/admin/tasks_app/task/?attention=DEAD"),
    Kind.STALLED_QUEUES: ("queue is stalled", "queues are stalled", "/admin/tasks_app/queue/"),
}
_STOPPED_SUBJECTS: Final = ("workflow was canceled halfway", "workflows were canceled halfway")


@dataclass(frozen=True, slots=True)
class Problem:
    """`key` identifies it from one search to the next, and `facts` become the text."""

    key: str
    count: int
    facts: Mapping[str, str]
    path: str  # of its page in the admin site
    times: Collection[int]  # when its items arose; only a newer item causes another alert
    gather_us: int = 0  # how long an alert about a new item is delayed, so that it can cover later items too
    subjects: tuple[str, str] | None = None  # (singular, plural), used if an alert is about this problem alone


@dataclass(frozen=True, slots=True)
class Summary:
    subject: str
    text: str
    link: str  # only a path if ORBIT_SITE_URL is not set


def summarize(namespace_id: str, kind: Kind, problems: Sequence[Problem]) -> Summary:
    singular, plural, list_path = _WORDING[kind]
    if len(problems) == 1 and problems[0].subjects:
        singular, plural = problems[0].subjects
    elif any(problem.subjects == _STOPPED_SUBJECTS for problem in problems):  # The list of dead letters lacks these.
        singular, plural, list_path = "task needs attention", "tasks need attention", "/admin/"
    count = sum(problem.count for problem in problems)
    if kind is Kind.STALLED_QUEUES:  # A queue has a problem for each reason.
        count = len({problem.path for problem in problems})
    paragraphs = [
        "\n".join(f"{name.capitalize()}: {value}" for name, value in problem.facts.items())
        for problem in problems[:NAMES_MAX]
    ]
    if len(problems) > NAMES_MAX:
        paragraphs.append(f"The admin site lists {len(problems) - NAMES_MAX} more.")
    return Summary(
        subject=f"{count} {singular if count == 1 else plural} in {tenant_name(namespace_id)}",
        text="\n\n".join(paragraphs),
        link=link_to(problems[0].path if len(problems) == 1 else list_path),
    )


def tenant_name(namespace_id: str) -> str:
    names = Namespace.objects.values_list("application__name", "name").get(pk=namespace_id)
    return " ".join(" / ".join(names).split())  # A mail's subject must be one line.


def link_to(path: str) -> str:
    return f"{settings.ORBIT.site_url or ''}{path}"


def all_incidents(namespace_id: str) -> list[Problem]:
    return [
        _incident_problem(incident, [task.since for task in incident.tasks])
        for incident in open_incidents([namespace_id])
    ]


def incidents_needing_person(namespace_id: str, queue_scope: Collection[str] | None = None) -> list[Problem]:
    """Like `all_incidents`, without the tasks that an inquiry may still resolve."""
    problems = []
    for incident in open_incidents([namespace_id]):
        visible = [task for task in incident.tasks if queue_scope is None or task.queue_id in queue_scope]
        if tasks := tuple(task for task in visible if task.needs_person):
            times = [task.needs_person_since or task.since for task in tasks]
            problems.append(
                _incident_problem(replace(incident, tasks=tasks), times, resolving=len(visible) - len(tasks))
            )
    return problems


def _incident_problem(incident: Incident, times: Collection[int], *, resolving: int = 0) -> Problem:
    """`resolving` is the number of further tasks in the incident that an inquiry may still resolve."""
    facts = {
        "cause": _CAUSES[incident.cause],
        "handler": _listed(Counter(task.handler for task in incident.tasks)),
        "worker": _listed(Counter(task.worker_name for task in incident.tasks if task.worker_name)) or "not known",
        "since": _time_text(incident.first_at),
    }
    if losses := Counter(task.loss_code for task in incident.tasks if task.loss_code):
        facts["reported by the worker"] = _listed(losses)
    if resolving:
        facts["other tasks that may resolve themselves"] = str(resolving)
    # If more tasks may join the problem, the alert waits for them. One lease period is enough for a lost worker, whose
    # leases expire at different times.
    lease_us, gather_us = settings.ORBIT.lease_ms * US_PER_MS, GATHER_SECONDS * US_PER_SECOND
    if resolving or _worker_has_more_attempts(incident, lease_us):
        gather_us += lease_us
    path = f"{PAGE_PATH}?incident={incident.incident_id}"
    return Problem(incident.incident_id, len(incident.tasks), facts, path, times, gather_us)


def _worker_has_more_attempts(incident: Incident, lease_us: int) -> bool:
    """Whether a worker that was lost within two lease periods still has running tasks, which will join the incident."""
    if incident.cause is not Cause.WORKER_LOST or incident.last_at + 2 * lease_us < database_now_us():
        return False
    queue_ids = list(Queue.objects.filter(namespace_id=incident.namespace_id).values_list("pk", flat=True))
    # Naming the queues lets the query use the claim index. `incident.workers` yields session IDs.
    running = Task.objects.filter(
        queue_id__in=queue_ids, state=TaskState.RUNNING, session_id__in=list(incident.workers)
    )
    return using_index(running, "task_to_claim").exists()


def dead_letters(namespace_id: str, queue_scope: Collection[str] | None = None) -> list[Problem]:
    """Returns one problem each for the halted sequences, the other dead letters and the stopped workflows.

    They are separate so that a recent alert about dead letters does not delay one about a halt.
    """
    tasks = Task.objects.all() if queue_scope is None else Task.objects.filter(queue_id__in=queue_scope)
    dead = using_index(tasks.filter(namespace_id=namespace_id, attention="DEAD"), "task_needing_attention")
    halted = halts.of_namespace(namespace_id, queue_scope)
    if halt_problems := _halt_problems(halted):
        dead = dead.exclude(pk__in=halted.values("head_id"))
    stopped_workflows = tasks.filter(stopped.in_namespaces([namespace_id]))
    stopped_problems = [
        replace(problem, key="stopped workflows", subjects=_STOPPED_SUBJECTS)
        for problem in _ended_task_problems(namespace_id, stopped_workflows, stopped.ATTENTION)
    ]
    return halt_problems + _ended_task_problems(namespace_id, dead, "DEAD") + stopped_problems


def _halt_problems(halted: QuerySet[TaskSequence]) -> list[Problem]:
    """Returns at most one problem. It omits the sequences' keys, which are made from tasks' arguments."""
    heads = list(halted.values_list(halts.of_head("handler__handler"), "halted_at"))
    if not heads:
        return []
    times = [from_datetime(at) for _, at in heads]
    facts = {
        "handler": _listed(Counter(handler for handler, _ in heads)),
        "waiting tasks": str(halts.count_waiting(halted)),
        "halted since": _time_text(min(times)),
    }
    path, subjects = "/admin/tasks_app/task/halted-sequences/", ("sequence is halted", "sequences are halted")
    return [Problem("halted sequences", len(heads), facts, path, times, subjects=subjects)]


def _ended_task_problems(namespace_id: str, tasks: QuerySet[Task], attention: str) -> list[Problem]:
    groups = list(tasks.values_list("handler__handler").annotate(Count("pk"), Max("finished_at")))
    if not groups:
        return []
    counts = Counter({handler: count for handler, count, _ in groups})
    last_at, last_handler = max((from_datetime(at), handler) for handler, _, at in groups)
    facts = {"handler": _listed(counts), "latest": f"{last_handler} at {_time_text(last_at)}"}
    path = f"/admin/tasks_app/task/?attention={attention}&namespace__namespace_id__exact={namespace_id}"
    return [Problem(namespace_id, counts.total(), facts, path, [last_at])]


def _listed(counts: Counter[str]) -> str:
    text = ", ".join(f"{name} ({count})" for name, count in counts.most_common(NAMES_MAX))
    return text if len(counts) <= NAMES_MAX else f"{text} and {len(counts) - NAMES_MAX} more"


def _time_text(at: int) -> str:
    return f"{to_datetime(at):%Y-%m-%d %H:%M:%S} UTC"


def stalled_namespaces() -> set[str]:
    return set(Queue.objects.filter(pk__in=_longest_waits(), paused=False).values_list("namespace_id", flat=True))


def stalled_queues(namespace_id: str) -> list[Problem]:
    """Returns a problem for each reason of each stalled queue, so that a new reason causes a new alert."""
    waits = _longest_waits()
    problems = []
    for queue in Queue.objects.filter(pk__in=waits, namespace_id=namespace_id, paused=False).order_by("name"):
        seconds = waits[queue.pk]
        for reason, handlers in _handlers_by_reason(queue).items():
            names = sorted(handlers)
            facts = {
                "queue": queue.name,
                "reason": reason,
                "handler": ", ".join(names[:NAMES_MAX]) + (" and more" if len(names) > NAMES_MAX else ""),
                "longest wait": f"{seconds // 60:.0f} min {int(seconds % 60)} s",
                "tasks": f"{queue.unfinished} unfinished, {queue.running} running",
            }
            # With this reason, the key includes the handlers. Otherwise one forgotten task without a worker would keep
            # the problem open, and no alert would be sent when another handler loses its workers.
            key = " ".join([queue.pk, reason, *(names if reason == _NO_HANDLER else ())])
            # Only a newer time causes another alert, so a constant one reports a stall once, however long it lasts.
            times = [from_datetime(queue.created_at)]
            problems.append(Problem(key, 1, facts, f"/admin/tasks_app/queue/{queue.pk}/change/", times))
    return problems


def _longest_waits() -> dict[str, float]:
    """Returns the longest wait in seconds of each queue with starving tasks. The sort makes that one come last."""
    observed = observation.latest()
    starving = sorted(observed.starving if observed else (), key=lambda backlog: backlog.oldest_seconds)
    return {backlog.queue_id: backlog.oldest_seconds for backlog in starving}


def _handlers_by_reason(queue: Queue) -> dict[str, set[str]]:
    tasks = _first_tasks(queue)
    reasons = {task_id: waiting.reason for task_id, waiting in explain_ready(tasks).items()}
    unblocked = [task for task in tasks if reasons.get(task.pk) not in _ON_PURPOSE]
    # With fairness keys, the starving tasks can be behind first tasks that all wait on purpose.
    stalled = unblocked or tasks
    is_served = has_worker(queue.namespace_id, queue.pk)
    handlers = defaultdict(set)
    for task in stalled:
        reason = _REASONS.get(reasons.get(task.pk, Reason.BEHIND_OTHERS), _BACKLOG) if is_served else _NO_WORKER
        handlers[reason].add(f"{task.handler.handler} (version {task.handler.handler_version})")
    return handlers


def _first_tasks(queue: Queue) -> list[Task]:
    """Returns the first ready task of each lane, handler and tier, or only the starving ones if there are any."""
    with reading() as tx:
        sql = (
            f"SELECT task_id, available_at FROM {ready_tasks_sql(tx)} AND lane = %s AND handler_ref = %s AND tier = %s"
            " ORDER BY dispatch_at LIMIT 1"
        )
        groups = list(islice(ready_groups(tx, queue.pk), GROUPS_MAX))
        due_since = dict(row for group in groups for row in tx.rows(sql, [queue.pk, *group]))
        overdue_by = tx.now_us - settings.ORBIT.starvation_alert_ms * US_PER_MS
    overdue = [task_id for task_id, at in due_since.items() if at <= overdue_by]
    tasks = Task.objects.filter(pk__in=overdue or due_since).select_related("handler")
    return list(tasks.defer("payload", "error").order_by("pk"))
