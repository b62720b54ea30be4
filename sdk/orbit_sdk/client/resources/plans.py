"""The client's methods for plans, their versions and their *firings*, the times at which they were due."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from orbit_sdk.client.answers import CREATED, OK_OR_CREATED, accepted, one, page
from orbit_sdk.client.base import BaseClient
from orbit_sdk.client.blocking_base import BlockingBase
from orbit_sdk.client.queue_lookup import looks_up_queues
from orbit_sdk.encoding.wire import Call, Request, check_id, get, post, without_none
from orbit_sdk.models.plans import Firing, Plan, PlanSync, PlanVersion
from orbit_sdk.models.tasks import Accepted


class PlanMethods(BlockingBase):
    # The wrapper fetches the queue names if the task names an unknown one. The async client keeps the plain method.
    plan_definition = looks_up_queues(BaseClient.plan_definition)

    def create_plan(self, name: str, definition: Mapping[str, Any]) -> Plan:
        """Create an active plan from a `plan_definition`. Raises AlreadyExists if the name is taken."""
        document = {"name": name, "definition": definition}
        return self.call(post("/v1/plans", document, one(Plan, "plan", name=name), CREATED))

    def sync_plans(
        self,
        source: str,
        plans: Mapping[str, Mapping[str, Any]],
        *,
        worker_id: str,
        stopping: bool = False,
        aliases: Mapping[str, Sequence[str]] | None = None,
        tasks: Sequence[Mapping[str, Any]] = (),
        options_digest: str | None = None,
        refreshes: Sequence[Mapping[str, Any]] = (),
    ) -> PlanSync:
        """Make the plans of `source` equal to `plans`, which maps names to definitions. Workers call this for you.

        `worker_id` is 32 hex digits that identify the process. A request with `stopping` changes no plan, and only
        reports that the process is stopping.
        `aliases` maps a plan's name to its former names, whose pause it takes over.
        `tasks` has the `handler`, `queue` and `aliases` of each task, which the plans of `set_schedule` follow.
        With `options_digest`, the result lists such plans in `to_refresh`, and `refreshes` gives them their options.
        """
        items: list[dict[str, Any]] = [{"name": name, "definition": definition} for name, definition in plans.items()]
        for item in items:
            if aliases and (former := aliases.get(item["name"])):
                item["aliases"] = list(former)
        document = {"source": source, "worker_id": worker_id, "plans": items, "stopping": stopping}
        if tasks:
            document["tasks"] = list(tasks)
        document |= without_none({"options_digest": options_digest, "refreshes": list(refreshes) or None})
        return self.call(post("/v1/plans:sync", document, one(PlanSync, "sync")))

    def list_plans(self, *, page_size: int | None = None, cursor: str | None = None) -> Iterator[Plan]:
        """Iterate over the plans."""
        return self._items(page("/v1/plans", Plan, page_size, cursor))

    def get_plan(self, plan_id: str) -> Plan:
        """Fetch a plan."""
        return self.call(get(_plan_path(plan_id), one(Plan, "plan", plan_id=plan_id)))

    def create_plan_version(self, plan_id: str, definition: Mapping[str, Any]) -> PlanVersion:
        """Add a new, immutable version to a plan. It does not fire until you activate it."""
        path = _plan_path(plan_id, "/versions")
        return self.call(post(path, {"definition": definition}, one(PlanVersion, "version"), CREATED))

    def list_plan_versions(
        self, plan_id: str, *, page_size: int | None = None, cursor: str | None = None
    ) -> Iterator[PlanVersion]:
        """Iterate over a plan's versions."""
        return self._items(page(_plan_path(plan_id, "/versions"), PlanVersion, page_size, cursor))

    def list_plan_firings(
        self, plan_id: str, *, page_size: int | None = None, cursor: str | None = None
    ) -> Iterator[Firing]:
        """Iterate over a plan's firings."""
        return self._items(page(_plan_path(plan_id, "/firings"), Firing, page_size, cursor))

    def activate_plan(self, plan_id: str, version: int, revision: str) -> Plan:
        """Activate a version, if the plan is still at `revision`."""
        return self.call(_plan_action(plan_id, ":activate", version=version, revision=revision))

    def pause_plan(self, plan_id: str, *, note: str | None = None) -> Plan:
        """Stop a plan from firing."""
        return self.call(_plan_action(plan_id, ":pause", note=note))

    def resume_plan(self, plan_id: str, *, note: str | None = None) -> Plan:
        """Let a paused plan fire again."""
        return self.call(_plan_action(plan_id, ":resume", note=note))

    def delete_plan(self, plan_id: str) -> Plan:
        """Delete a plan that no running worker declares. Its tasks and firings stay. Safe to retry.

        The result has `deleted_at`.
        """
        return self.call(Call(Request("DELETE", _plan_path(plan_id)), one(Plan, "plan", plan_id=plan_id)))

    def trigger_plan(self, key: str, plan_id: str) -> Accepted:
        """Fire a plan once, now, with your idempotency key."""
        verify = accepted(key, plan_id=plan_id)
        return self.call(post(_plan_path(plan_id, ":trigger"), {}, verify, OK_OR_CREATED, key=key))


def _plan_path(plan_id: str, suffix: str = "") -> str:
    return f"/v1/plans/{check_id(plan_id, place='plan_id')}{suffix}"


def _plan_action(plan_id: str, suffix: str, **members: Any) -> Call[Plan]:
    return post(_plan_path(plan_id, suffix), without_none(members), one(Plan, "plan", plan_id=plan_id))
