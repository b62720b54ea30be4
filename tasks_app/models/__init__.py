"""Models of tenants, tasks and plans: tables and their constraints.

A *plan* is a schedule, and a *burst* is a debounce group. An `InstantField` is a `datetime` in Python, and microseconds
since the epoch in the database. A `Reference` is a foreign key without a database constraint.
"""

from tasks_app.models.alerts import AlertChannel
from tasks_app.models.bulk import BulkOperation, BulkVerb, StandingCancel
from tasks_app.models.bursts import Burst, SchedulePosition
from tasks_app.models.counts import CountPart
from tasks_app.models.endings import Ending, FailureWatch
from tasks_app.models.erasures import Erasure
from tasks_app.models.fairness import FairnessKey, KeyBacklog
from tasks_app.models.inquiries import Inquiry
from tasks_app.models.logs import TaskLog
from tasks_app.models.merges import Merge, MergedCall
from tasks_app.models.nodes import DatabaseIdentity, Node, NodeState, Observation
from tasks_app.models.pauses import HandlerPause
from tasks_app.models.plans import FiringStatus, Plan, PlanFiring, PlanSet, PlanSetWorker, PlanVersion
from tasks_app.models.pruned_trees import Descendant, PrunedChildren
from tasks_app.models.records import (
    ActorKind,
    AuditEntry,
    AuditPosition,
    Event,
    EventHead,
    FeedEntryKind,
    FeedPruning,
    IdempotencyRecord,
    Operation,
    RetentionProgress,
    ShortHistory,
)
from tasks_app.models.sequences import SequencePlace, TaskSequence
from tasks_app.models.tags import TaskTag
from tasks_app.models.tasks import Attempt, Child, Step, Task, Wait
from tasks_app.models.tenancy import (
    Application,
    Credential,
    CredentialQueue,
    Handler,
    Namespace,
    OperatorTenant,
    Queue,
    ResourceKey,
)
from tasks_app.models.throughput import RunTally, Throughput
from tasks_app.models.unique_keys import JoinedCall, UniqueKey
from tasks_app.models.webhooks import Webhook
