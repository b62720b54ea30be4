"""Models of applications, namespaces, queues and credentials."""

from datetime import UTC, datetime
from typing import Any

from django.db import models
from django.db.models import F, Q

from tasks_app import limits
from tasks_app.fields import AsciiField, DigestField, ExactTextField, IdField, InstantField, LongTextField, Reference
from tasks_app.models.constraints import at_least, bucket_is_whole, check, in_range, is_member
from tasks_app.models.counts import CountField
from tasks_app.states import Policy, RetryPriority

START_RATE_HELP = "start budget: `start_rate_starts` starts, refilled evenly over `start_rate_per_ms`"


class StartRated:
    """Mixin of tables with a start rate."""

    start_rate_starts: Any
    start_rate_per_ms: Any

    @property
    def start_rate(self) -> tuple[int, int] | None:
        """(starts, per_ms); None: no limit."""
        return None if self.start_rate_starts is None else (self.start_rate_starts, self.start_rate_per_ms)


class Application(StartRated, models.Model):
    """A tenant. Its quotas and their counters are in one row, which is locked last
    (docs/internals/decisions/locks.md)."""

    application_id = IdField(primary_key=True, db_comment="32 hex digits")
    name = ExactTextField(max_length=128, db_comment="printable, compared byte for byte")
    max_unfinished = models.BigIntegerField(null=True, db_comment="most unfinished tasks; NULL: no limit")
    max_running = models.BigIntegerField(null=True, db_comment="most tasks reserved or running; NULL: no limit")
    start_rate_starts = models.BigIntegerField(null=True, db_comment=START_RATE_HELP)
    start_rate_per_ms = models.BigIntegerField(null=True, db_comment=START_RATE_HELP)
    start_level = models.BigIntegerField(
        default=0, db_comment="start budget left at start_level_at, in starts x per_us"
    )
    start_level_at = InstantField(default=0, db_comment="when start_level was true (microseconds since the epoch)")
    unfinished = CountField(default=0, db_comment="tasks in an unfinished state")
    running = CountField(default=0, db_comment="tasks reserved or running: running permits held")
    created_at = InstantField(db_comment="microseconds since the epoch, UTC")

    class Meta:
        db_table = "orbit_application"
        permissions = [
            ("set_application_quotas", "Can change the quotas of applications"),
            ("create_tenants", "Can add applications and namespaces"),
        ]
        constraints = [
            models.UniqueConstraint(fields=["name"], name="application_name_unique"),
            at_least("application_max_unfinished_not_negative", "max_unfinished", 0, null=True),
            at_least("application_max_running_not_negative", "max_running", 0, null=True),
            at_least("application_unfinished_not_negative", "unfinished", 0),
            at_least("application_running_not_negative", "running", 0),
            bucket_is_whole("application_start_rate_is_whole"),
        ]

    def __str__(self) -> str:
        return self.name


class Namespace(models.Model):
    """A part of an application with its own names, keys and ordering policy."""

    namespace_id = IdField(primary_key=True, db_comment="32 hex digits")
    application = Reference(Application, db_comment="owner", related_name="namespaces", db_index=True)
    name = ExactTextField(max_length=128, db_comment="printable, unique in the application")
    environment = ExactTextField(max_length=128, db_comment="label for people, such as production or test")
    policy = AsciiField(max_length=6, choices=Policy.choices, db_comment="AGED or STRICT, fixed when made")
    default_priority = models.SmallIntegerField(default=0, db_comment="STRICT: priority where nothing else says one")
    resource_limit = models.IntegerField(default=1, db_comment="how many tasks may hold one resource key at once")
    max_plans = models.IntegerField(
        null=True, db_default=limits.NAMESPACE_PLANS_DEFAULT, db_comment="most plans not paused; NULL: no limit"
    )
    weekly_limit = models.BigIntegerField(null=True, db_comment="operations per requester and ISO week; NULL: no limit")
    outbox = LongTextField(null=True, db_comment="JSON: fingerprint of the Django project's outbox; empty: released")
    created_at = InstantField(db_comment="microseconds since the epoch, UTC")

    class Meta:
        db_table = "orbit_namespace"
        constraints = [
            models.UniqueConstraint(fields=["application", "name"], name="namespace_name_unique"),
            is_member("namespace_policy_known", "policy", Policy.values),
            check(
                "namespace_default_priority_fits_policy",
                Q(policy=Policy.AGED, default_priority=0)
                | Q(
                    policy=Policy.STRICT,
                    default_priority__gte=limits.STRICT_PRIORITY_MIN,
                    default_priority__lte=limits.STRICT_PRIORITY_MAX,
                ),
            ),
            in_range("namespace_resource_limit_in_range", "resource_limit", 1, limits.RESOURCE_LIMIT_MAX),
            at_least("namespace_weekly_limit_not_negative", "weekly_limit", 0, null=True),
            at_least("namespace_max_plans_not_negative", "max_plans", 0, null=True),
        ]

    def __str__(self) -> str:
        return f"{self.application} / {self.name}"


class Holdable:
    """A queue or a fairness key, which a snoozed task can hold. `held_until` keeps its value after the hold."""

    held_until: Any

    @property
    def hold_ends_at(self) -> datetime | None:
        """The end of the current hold, if there is one. It uses this process's clock, so it is only for display."""
        return self.held_until if self.held_until and self.held_until > datetime.now(UTC) else None


class Queue(StartRated, Holdable, models.Model):
    """A queue of tasks. Its limits and counters are in one row, which is locked after tasks and resource keys."""

    queue_id = IdField(primary_key=True, db_comment="32 hex digits")
    namespace = Reference(Namespace, db_comment="owner", related_name="queues", db_index=True)
    application = Reference(Application, db_comment="owner of the namespace", db_index=True)
    name = ExactTextField(max_length=128, db_comment="printable, unique in the namespace")
    paused = models.BooleanField(default=False, db_comment="paused: accepts, starts nothing")
    pause_reason = models.CharField(max_length=1000, null=True, db_comment="why it was paused")
    max_unfinished = models.BigIntegerField(null=True, db_comment="most unfinished tasks; NULL: no limit")
    max_running = models.BigIntegerField(null=True, db_comment="most tasks reserved or running; NULL: no limit")
    start_rate_starts = models.BigIntegerField(null=True, db_comment=START_RATE_HELP)
    start_rate_per_ms = models.BigIntegerField(null=True, db_comment=START_RATE_HELP)
    start_level = models.BigIntegerField(
        default=0, db_comment="start budget left at start_level_at, in starts x per_us"
    )
    start_level_at = InstantField(default=0, db_comment="when start_level was true (microseconds since the epoch)")
    weight = models.SmallIntegerField(default=1, db_comment="STRICT: share among queues of one priority tier")
    default_priority = models.SmallIntegerField(null=True, db_comment="STRICT: priority where the submit says none")
    retry_priority = AsciiField(
        max_length=5, choices=RetryPriority.choices, default=RetryPriority.KEEP, db_comment="KEEP or LOWER (STRICT)"
    )
    unfinished = CountField(default=0, db_comment="tasks in an unfinished state")
    running = CountField(default=0, db_comment="tasks reserved or running: running permits held")
    revision = models.BigIntegerField(default=1, db_comment="grows with every change of the settings")
    created_at = InstantField(db_comment="microseconds since the epoch, UTC")
    updated_at = InstantField(db_comment="microseconds since the epoch, UTC")
    key_max_running = models.BigIntegerField(null=True, db_comment="max_running of each fairness key; NULL: no limit")
    key_start_rate_starts = models.BigIntegerField(null=True, db_comment="start rate of each fairness key: starts")
    key_start_rate_per_ms = models.BigIntegerField(null=True, db_comment="start rate of each fairness key: period")
    has_fairness_keys = models.BooleanField(db_default=False, db_comment="whether an unfinished task may have a key")
    has_restricted_keys = models.BooleanField(
        db_default=False, db_comment="whether a fairness key is paused or has its own limit"
    )
    key_clock = models.BigIntegerField(db_default=0, db_comment="the latest turn that a fairness key has taken")
    keyless_turn = models.BigIntegerField(db_default=0, db_comment="the next turn of the tasks without a fairness key")
    deleted_at = InstantField(null=True, db_comment="when it was deleted; the row stays for its history")
    parts_folded_at = InstantField(null=True, db_comment="when its count parts were last folded; NULL: it has none")
    held_until = InstantField(null=True, db_comment="a snooze keeps its tasks from starting until then")
    keys_held_until = InstantField(null=True, db_comment="no hold of a fairness key lasts longer")

    class Meta:
        db_table = "orbit_queue"
        permissions = [
            ("pause_queue", "Can pause and resume queues"),
            ("set_queue_limits", "Can change the limits of queues"),
            ("create_queue", "Can add queues"),
        ]
        constraints = [
            models.UniqueConstraint(fields=["namespace", "name"], name="queue_name_unique"),
            at_least("queue_max_unfinished_not_negative", "max_unfinished", 0, null=True),
            at_least("queue_max_running_not_negative", "max_running", 0, null=True),
            at_least("queue_unfinished_not_negative", "unfinished", 0),
            at_least("queue_running_not_negative", "running", 0),
            at_least("queue_revision_positive", "revision", 1),
            bucket_is_whole("queue_start_rate_is_whole"),
            at_least("queue_key_max_running_not_negative", "key_max_running", 0, null=True),
            bucket_is_whole("queue_key_start_rate_is_whole", "key_"),
            in_range("queue_weight_in_range", "weight", limits.QUEUE_WEIGHT_MIN, limits.QUEUE_WEIGHT_MAX),
            check(
                "queue_default_priority_in_range",
                Q(default_priority__isnull=True)
                | Q(default_priority__gte=limits.STRICT_PRIORITY_MIN, default_priority__lte=limits.STRICT_PRIORITY_MAX),
            ),
            is_member("queue_retry_priority_known", "retry_priority", RetryPriority.values),
            check("queue_pause_reason_only_when_paused", Q(paused=True) | Q(pause_reason__isnull=True)),
            check(
                "queue_deleted_accepts_nothing",
                Q(deleted_at__isnull=True) | Q(unfinished=0, max_unfinished=0, max_unfinished__isnull=False),
            ),
        ]

    def __str__(self) -> str:
        return f"{self.namespace} / {self.name}"

    @property
    def key_start_rate(self) -> tuple[int, int] | None:
        """The (starts, per_ms) of each fairness key, or None without a limit."""
        starts, per_ms = self.key_start_rate_starts, self.key_start_rate_per_ms
        return None if starts is None or per_ms is None else (starts, per_ms)


class Credential(models.Model):
    """A bearer token of one namespace. Only its SHA-256 is kept; the token itself was shown once."""

    credential_id = IdField(primary_key=True, db_comment="32 hex digits")
    namespace = Reference(Namespace, db_comment="what it belongs to", db_index=True)
    name = ExactTextField(max_length=64, default="", db_default="", db_comment="what people call it; may be empty")
    token_digest = DigestField(max_length=32, db_comment="SHA-256 of the token")
    token_prefix = AsciiField(max_length=16, db_comment="first characters, to recognise a token by")
    actions = AsciiField(max_length=512, db_comment="space-separated actions, sorted")
    all_queues = models.BooleanField(default=True, db_comment="scope: every queue of the namespace")
    expires_at = InstantField(null=True, db_comment="no longer valid from then on; NULL: never")
    revoked_at = InstantField(null=True, db_comment="when it was revoked")
    rotated_to = IdField(null=True, db_comment="the credential that takes its place")
    last_used_at = InstantField(null=True, db_comment="to the minute")
    created_at = InstantField(db_comment="microseconds since the epoch, UTC")

    class Meta:
        db_table = "orbit_credential"
        permissions = [("manage_credentials", "Can issue, rotate and revoke credentials")]
        constraints = [
            models.UniqueConstraint(fields=["token_digest"], name="credential_token_digest_unique"),
            check("credential_expires_after_creation", Q(expires_at__isnull=True) | Q(expires_at__gt=F("created_at"))),
        ]
        indexes = [models.Index(fields=["namespace"], name="credential_by_namespace")]

    def __str__(self) -> str:
        return f"{self.name} ({self.token_prefix}…)" if self.name else f"{self.token_prefix}…"


class CredentialQueue(models.Model):
    """One queue in the scope of a credential that is not for all queues."""

    credential = Reference(Credential, related_name="queue_scope", db_comment="whose scope", db_index=True)
    queue = Reference(Queue, db_comment="what it may touch", db_index=True)

    class Meta:
        db_table = "orbit_credential_queue"
        constraints = [models.UniqueConstraint(fields=["credential", "queue"], name="credential_queue_unique")]


class Handler(models.Model):
    """Maps a handler to a small integer for the claim index, so that claims never scan tasks of other handlers."""

    handler_ref = models.BigAutoField(primary_key=True, db_comment="stands for the handler in the claim index")
    namespace = Reference(Namespace, db_comment="whose handler", db_index=True)
    handler = ExactTextField(max_length=128, db_comment="printable, compared byte for byte")
    handler_version = ExactTextField(max_length=128, db_comment="printable, compared byte for byte")
    with_steps = models.BooleanField(
        db_default=False, db_comment="for tasks that have recorded steps: only workers that know steps claim them"
    )

    class Meta:
        db_table = "orbit_handler"
        constraints = [
            models.UniqueConstraint(
                fields=["namespace", "handler", "handler_version", "with_steps"], name="handler_and_steps_unique"
            ),
        ]

    def __str__(self) -> str:
        return f"{self.handler} {self.handler_version}"


class ResourceKey(models.Model):
    """A key that at most `resource_limit` tasks of a namespace hold at once. Its row lock guards its waiters."""

    resource_ref = models.BigAutoField(primary_key=True, db_comment="stands for the key in task rows")
    namespace = Reference(Namespace, db_comment="whose key", db_index=True)
    resource_key = ExactTextField(max_length=128, db_comment="printable, compared byte for byte")
    held = models.IntegerField(default=0, db_comment="permits held: tasks RESERVED, RUNNING or UNKNOWN")
    recheck_at = InstantField(
        null=True, db_comment="waiters were passed over because locked: look again; NULL: no need"
    )

    class Meta:
        db_table = "orbit_resource_key"
        constraints = [
            models.UniqueConstraint(fields=["namespace", "resource_key"], name="resource_key_unique"),
            at_least("resource_key_held_not_negative", "held", 0),
        ]
        indexes = [models.Index(fields=["recheck_at"], name="resource_key_to_recheck")]

    def __str__(self) -> str:
        return self.resource_key


class OperatorTenant(models.Model):
    """Restricts an admin user to an application. A user without any row sees all applications."""

    user_id = models.IntegerField(db_comment="of Django's users")
    application = Reference(Application, db_comment="what they may see")

    class Meta:
        db_table = "orbit_operator_tenant"
        constraints = [models.UniqueConstraint(fields=["user_id", "application"], name="operator_tenant_unique")]

    def __str__(self) -> str:
        return f"{self.user_id} {self.application_id}"
