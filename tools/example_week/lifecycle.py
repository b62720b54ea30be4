"""Operation intents of the example week."""

from collections import Counter
from typing import Final

from lifecycle_app.domain.metering import iso_week
from lifecycle_app.evidence import Kind, with_entry
from lifecycle_app.models import Delivery, LifecycleTask, OperationIntent, StorageNode, UsageEntry, WeeklyUsage
from lifecycle_app.states import DisplayStatus, IntentState, StorageProtocol
from tasks_app.instants import US_PER_SECOND, to_datetime
from tools.example_week.tasks import NODES, Place, TaskMaker

INTENTS: Final = 400
REQUESTERS: Final = ("studio-berlin", "studio-shanghai", "archive-team")
_SHOWN: Final = (DisplayStatus.COMPLETE, DisplayStatus.COMPLETE, DisplayStatus.DOWNLOADING, DisplayStatus.COMPRESSING)


def write_lifecycle(place: Place, maker: TaskMaker, ends_at: int) -> None:
    nodes = [_storage_node(number, place, maker, ends_at) for number in range(3)]
    StorageNode.objects.bulk_create(nodes)
    tasks, intents, entries = [], [], []
    for number in range(INTENTS):
        at = ends_at - (INTENTS - number) * 1500 * US_PER_SECOND
        operation_id, requester = maker.new_id(at), REQUESTERS[number % 3]
        state, status = _outcome(number)
        is_unknown = state is IntentState.UNKNOWN
        task = LifecycleTask(
            task_id=maker.new_id(at), namespace_id=place.namespace_id, gid=900_000 + number,
            name=f"reel-{number:04d}.mov", requester=requester, status=status.value,
            progress=100 if status is DisplayStatus.COMPLETE else 0 if is_unknown else 40,
            storage_node=None if is_unknown else nodes[number % 3],
            delivery=Delivery.NONE if is_unknown else Delivery.SETTLED,
            created_at=to_datetime(at), updated_at=to_datetime(at),
        )  # fmt: skip
        tasks.append(task)
        intents.append(
            OperationIntent(
                intent_id=maker.new_id(at), namespace_id=place.namespace_id, gid=task.gid, operation_id=operation_id,
                state=state.value,
                delete_operation_id=maker.new_id(at) if state is IntentState.DELETE_PENDING else None,
                task=task, last_revision=0 if is_unknown else 3, quantity=1, owner_node_id=NODES[0],
                owner_incarnation=maker.new_id(at), evidence=_evidence(at, task.gid) if is_unknown else None,
                created_at=to_datetime(at), updated_at=to_datetime(at + 31 * US_PER_SECOND),
                submitted_at=None if is_unknown else to_datetime(at),
            )
        )  # fmt: skip
        if not is_unknown:
            entries.append(
                UsageEntry(
                    entry_id=maker.new_id(at), operation_id=operation_id, namespace_id=place.namespace_id,
                    gid=task.gid, requester=requester, week=iso_week(at), quantity=1, created_at=to_datetime(at),
                )
            )  # fmt: skip
    LifecycleTask.objects.bulk_create(tasks)
    OperationIntent.objects.bulk_create(intents)
    UsageEntry.objects.bulk_create(entries)
    WeeklyUsage.objects.bulk_create(
        WeeklyUsage(namespace_id=place.namespace_id, requester=requester, week=week, quantity=quantity)
        for (requester, week), quantity in Counter((entry.requester, entry.week) for entry in entries).items()
    )


def _storage_node(number: int, place: Place, maker: TaskMaker, ends_at: int) -> StorageNode:
    is_gone = number == 2
    return StorageNode(
        storage_node_id=maker.new_id(ends_at - number), namespace_id=place.namespace_id,
        name=f"storage-{number + 1}", credential_id=place.credential_id,
        protocol=StorageProtocol.LEGACY if number == 1 else StorageProtocol.V2,
        connection_id=None if is_gone else maker.new_id(ends_at), orbit_node_id=NODES[number % 2],
        orbit_incarnation=maker.new_id(ends_at), connected_at=to_datetime(ends_at - 40_000 * US_PER_SECOND),
        last_seen_at=to_datetime(ends_at - (2 * 3600 if is_gone else 5) * US_PER_SECOND),
        disconnected_at=to_datetime(ends_at - 2 * 3600 * US_PER_SECOND) if is_gone else None,
        created_at=to_datetime(ends_at - 90 * 24 * 3600 * US_PER_SECOND),
    )  # fmt: skip


def _outcome(number: int) -> tuple[IntentState, DisplayStatus]:
    if number % 67 == 66:
        return IntentState.UNKNOWN, DisplayStatus.SUBMIT_UNKNOWN
    if number % 150 == 149:
        return IntentState.DELETE_PENDING, DisplayStatus.DELETE_PENDING
    return IntentState.SUBMITTED, _SHOWN[number % 4]


def _evidence(at: int, gid: int) -> str:
    facts = {"request": f"POST /submit gid={gid}", "fault": "TIMED_OUT", "result": "UNKNOWN", "elapsed_ms": 30_000}
    return with_entry(None, Kind.SUBMIT, at + 30 * US_PER_SECOND, facts)
