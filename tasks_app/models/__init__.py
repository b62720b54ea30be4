"""Models of tenants, tasks and plans: tables and their constraints.

An `InstantField` is a `datetime` in Python, and microseconds since the epoch in the database. A `Reference` is a
foreign key without a database constraint.
"""

from tasks_app.models.bulk import BulkOperation, BulkVerb, StandingCancel
from tasks_app.models.keys import (
    Burst,
    FairnessKey,
    JoinedCall,
    KeyBacklog,
    Merge,
    MergedCall,
    SchedulePosition,
    SequencePlace,
    TaskSequence,
    TaskTag,
    UniqueKey,
)
from tasks_app.models.nodes import DatabaseIdentity, Node, NodeState, Observation
from tasks_app.models.notifications import AlertChannel, Webhook
from tasks_app.models.pending_work import Ending, FailureWatch, Inquiry
from tasks_app.models.plans import FiringStatus, Plan, PlanFiring, PlanSet, PlanSetWorker, PlanVersion
from tasks_app.models.records import (
    ActorKind,
    AuditEntry,
    AuditPosition,
    Descendant,
    Erasure,
    Event,
    EventHead,
    FeedEntryKind,
    FeedPruning,
    IdempotencyRecord,
    Operation,
    PrunedChildren,
    RetentionProgress,
    ShortHistory,
    TaskLog,
)
from tasks_app.models.tasks import Attempt, Child, Step, StoppedWorkflow, Task, Wait
from tasks_app.models.tenancy import (
    Application,
    CountPart,
    Credential,
    CredentialQueue,
    Handler,
    HandlerPause,
    Namespace,
    OperatorTenant,
    Queue,
    ResourceKey,
)
from tasks_app.models.throughput import RunTally, Throughput
