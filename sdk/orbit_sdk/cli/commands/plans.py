"""`orbit plan …`: schedules.

A plan has numbered *versions* of its definition, one of which is active. A *firing* is one occasion on which it was
due. Its *source* is the program whose code declares it, if any.
"""

import re
from pathlib import Path
from typing import Annotated, Any, NamedTuple

from typer import Argument, BadParameter, Option, Typer

from orbit_sdk.cli.documents import read_plan_file
from orbit_sdk.cli.invocation import cell_text, invocation
from orbit_sdk.cli.options import Cursor, Key, Limit, Revision, normalized_id
from orbit_sdk.encoding.names import is_id
from orbit_sdk.models.plans import Plan

app = Typer(help="Manage plans (schedules that submit tasks).", no_args_is_help=True)


def _plan_id(id_or_name: str) -> str:
    if is_id(normalized_id(id_or_name)):
        return normalized_id(id_or_name)
    for plan in invocation.client.list_plans(page_size=200):
        if plan.name == id_or_name.strip():
            return plan.plan_id
    raise BadParameter(f"there is no plan named {id_or_name!r}; `{invocation.program} plan list` shows the plans")


PlanId = Annotated[str, Argument(metavar="ID", callback=_plan_id, help="The plan's ID or name.")]
DefinitionFile = Annotated[
    Path, Option("-f", "--file", help="JSON file with the plan definition; - reads standard input.")
]
Note = Annotated[str | None, Option(help="A note to store with the plan.")]


def _show(plan: Plan) -> None:
    schedule = plan.definition.get("schedule", {})
    is_interval = "interval_ms" in schedule
    lines = {
        "plan": plan.plan_id,
        "name": plan.name,
        "version": f"{plan.active_version} of {plan.versions} is active",
        "schedule": f"every {schedule['interval_ms']} ms" if is_interval else " ".join(map(str, schedule.values())),
        "paused": ("yes" if plan.paused else "no") + (f" ({plan.note})" if plan.note else ""),
        "revision": plan.revision,
        "last fired": plan.last_fired_at,
        "missed": plan.missed,
        "next": ", ".join(cell_text(moment) for moment in plan.next_fire_times) or "-",
    }
    if plan.deleted_at is not None:
        lines["deleted"] = plan.deleted_at
    elif plan.source is not None:
        lines["source"] = plan.source + (" (removed from its code)" if plan.removed else "")
    invocation.show("\n".join(f"{name + ':':<12}{cell_text(value)}" for name, value in lines.items()))


def _warn_about_steps(definition: dict[str, Any]) -> None:
    for warning in step_warnings(definition["schedule"].get("cron") or ""):
        invocation.warn(warning)


@app.command("list")
def list_(limit: Limit = 50, cursor: str | None = None) -> None:
    """List one page of plans."""
    rows = []
    for plan in invocation.one_page.list_plans(page_size=limit, cursor=cursor):
        next_time = plan.next_fire_times[0] if plan.next_fire_times else None
        upcoming = "removed from its code" if plan.removed else next_time
        rows.append((plan.plan_id, plan.name, plan.active_version, "yes" if plan.paused else "no", upcoming))
    invocation.show_page(("plan", "name", "version", "paused", "next"), rows)


@app.command()
def show(plan_id: PlanId) -> None:
    """Show a plan and its next five firings."""
    _show(invocation.client.get_plan(plan_id))


@app.command()
def create(name: str, file: DefinitionFile) -> None:
    """Create a plan. Its first version is active immediately."""
    definition = read_plan_file(file)
    _show(invocation.client.create_plan(name, definition))
    _warn_about_steps(definition)


@app.command("add-version")
def add_version(plan_id: PlanId, file: DefinitionFile) -> None:
    """Create a new version. It does not fire until you activate it."""
    definition = read_plan_file(file)
    version = invocation.client.create_plan_version(plan_id, definition)
    invocation.show(f"version {version.version}")
    _warn_about_steps(definition)


@app.command()
def versions(plan_id: PlanId, limit: Limit = 50, cursor: Cursor = None) -> None:
    """List the versions of a plan."""
    page = invocation.one_page.list_plan_versions(plan_id, page_size=limit, cursor=cursor)
    invocation.show_page(("version", "created"), [(version.version, version.created_at) for version in page])


@app.command()
def activate(
    plan_id: PlanId,
    version: Annotated[int, Argument(min=1)],
    revision: Revision = None,
) -> None:
    """Activate a version."""
    expected_revision = revision or invocation.client.get_plan(plan_id).revision
    _show(invocation.client.activate_plan(plan_id, version, expected_revision))


@app.command()
def pause(plan_id: PlanId, note: Note = None) -> None:
    """Pause a plan. Firings due while it is paused do not run later."""
    _show(invocation.client.pause_plan(plan_id, note=note))


@app.command()
def resume(plan_id: PlanId, note: Note = None) -> None:
    """Resume a paused plan."""
    _show(invocation.client.resume_plan(plan_id, note=note))


@app.command()
def delete(plan_id: PlanId) -> None:
    """Delete a plan. Its tasks and firings stay, and its name becomes free."""
    deleted = invocation.client.delete_plan(plan_id)
    invocation.show(f"{deleted.name} ({deleted.plan_id}) is deleted")


@app.command()
def trigger(plan_id: PlanId, key: Key) -> None:
    """Fire a plan once, now."""
    accepted = invocation.client.trigger_plan(key, plan_id)
    invocation.show(f"accepted {accepted.task_id}")


@app.command()
def firings(plan_id: PlanId, limit: Limit = 50, cursor: Cursor = None) -> None:
    """List a plan's firings, including refused and missed ones."""
    rows = [
        (firing.fire_time, firing.version, firing.status, firing.task_id, (firing.error or {}).get("code"))
        for firing in invocation.one_page.list_plan_firings(plan_id, page_size=limit, cursor=cursor)
    ]
    invocation.show_page(("time", "version", "status", "task", "error"), rows)


class _Field(NamedTuple):
    name: str
    first: int
    last: int
    period: str  # the span after which the field starts again, such as "hour" for the minutes
    period_lengths: tuple[int, ...]  # how many of the field's units that span can have
    frequency: str  # how often the schedule fires if the field matches only one value


_FIELDS = (
    _Field("minute", 0, 59, "hour", (60,), "hourly"),
    _Field("hour", 0, 23, "day", (24,), "daily"),
    _Field("day-of-month", 1, 31, "month", (28, 29, 30, 31), "monthly"),
    _Field("month", 1, 12, "year", (12,), "yearly"),
    _Field("day-of-week", 0, 7, "week", (7,), "weekly"),  # 0 and 7 are both Sunday
)
_STEPPED = re.compile(r"(?:\*|(?P<start>\d+)(?:-(?P<end>\d+))?)/(?P<step>0*[1-9]\d*)", re.ASCII)
_ADVICE = "For a fixed interval, use schedule.interval_ms."


def step_warnings(expression: str) -> list[str]:
    parts = expression.split()
    if len(parts) != len(_FIELDS):  # a nickname such as @daily
        return []
    warnings = []
    for field, part in zip(_FIELDS, parts, strict=True):
        for term in part.split(","):
            if effect := _unexpected_effect(field, term):
                warnings.append(f"{term} in the {field.name} field {effect}. {_ADVICE}")
    return warnings


def _unexpected_effect(field: _Field, term: str) -> str | None:
    """Describe a cron step such as `*/90` that looks like an interval but is not one, or else return None."""
    match = _STEPPED.fullmatch(term)
    if match is None:
        return None
    start, end, step = int(match["start"] or field.first), int(match["end"] or field.last), int(match["step"])
    # A step that divides the period gives even intervals.
    if all(length % step == 0 for length in field.period_lengths):
        return None
    values = range(start, end + 1, step)
    if len(values) == 1:
        return f"fires {field.frequency}, at {field.name} {start} only: the step is larger than the range"
    covers_whole_period = end - start + 1 >= max(field.period_lengths)
    if match["end"] is not None and not covers_whole_period:  # a window such as 9-17/5 is meant to have a gap
        return None
    listed = ", ".join(map(str, values))
    return f"fires at uneven intervals: it matches {listed} and starts again every {field.period}"
