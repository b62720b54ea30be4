"""Models of the lifecycle: tables and their constraints."""

from lifecycle_app.models.intents import Delivery, LifecycleTask, OperationIntent
from lifecycle_app.models.records import Favorite, Notification, RecoveryRun, ReportReceipt, UsageEntry, WeeklyUsage
from lifecycle_app.models.storage_nodes import StorageNode
