"""Plans: schedules that submit tasks automatically, like Celery beat entries.

A *firing* is one time at which a plan was due. Each change of a plan's definition creates a *version*.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from orbit_sdk.encoding.names import Id, Revision
from orbit_sdk.encoding.typed_json import RawModel


@dataclass(frozen=True)
class Plan(RawModel):
    """A plan; `definition` is the document of its active version, as in the API."""

    plan_id: Id
    name: str
    active_version: int
    versions: int
    definition: Mapping[str, Any]
    paused: bool
    revision: Revision
    next_fire_times: tuple[datetime, ...]
    created_at: datetime
    note: str | None = None
    last_fired_at: datetime | None = None
    missed: int = 0  # the late fire times that the misfire rule has dropped
    source: str | None = None  # the program that declares the plan in its code
    removed: bool = False  # Its source no longer declares it, so it does not fire.
    deleted_at: datetime | None = None


@dataclass(frozen=True)
class OutdatedPlan(RawModel):
    """A plan that was set at run time, whose options a worker must compute. `task` is that of its definition."""

    plan_id: Id
    name: str
    version: int
    task: Mapping[str, Any]


@dataclass(frozen=True)
class PlanSync(RawModel):
    """What `sync_plans` did, by plan name. `in_effect` is false while a running worker declares a newer set."""

    in_effect: bool
    created: tuple[str, ...]
    updated: tuple[str, ...]
    removed: tuple[str, ...]
    conflicts: tuple[str, ...]  # the names that other plans already have
    to_refresh: tuple[OutdatedPlan, ...] = ()


@dataclass(frozen=True)
class PlanVersion(RawModel):
    """One immutable version of a plan."""

    version: int
    definition: Mapping[str, Any]
    created_at: datetime


@dataclass(frozen=True)
class Firing(RawModel):
    """One firing: `status` is ACCEPTED, REFUSED, SKIPPED or MISSED."""

    fire_time: datetime
    status: str
    version: int | None = None
    task_id: Id | None = None
    error: Mapping[str, Any] | None = None
