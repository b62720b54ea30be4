"""Models of applications, namespaces, queues and credentials, with their task counts and paused handlers.

A count is its column plus its *parts*, the `CountPart` rows, so that processes do not wait for one lock
(docs/internals/decisions/transactions.md).
"""

from datetime import UTC, datetime
from typing import Any

from django.db import models
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import F, Q
from django.db.models.expressions import Col

from tasks_app import limits
from tasks_app.fields import AsciiField, DigestField, ExactTextField, IdField, InstantField, LongTextField, Reference
from tasks_app.models.constraints import at_least, bucket_is_whole, check, in_range, is_member
from tasks_app.states import Policy, RetryPriority


# A mixin for the models that have a rate limit on starts.
class StartRated:
    start_rate_starts: Any
    start_rate_per_ms: Any

    @property
    def start_rate(self) -> tuple[int, int] | None:
        return None if self.start_rate_starts is None else (self.start_rate_starts, self.start_rate_per_ms)


class CountField(models.BigIntegerField):
    """A count that includes its parts wherever a query reads it. Never write it back, or they would be added twice."""

    def get_col(self, alias: str | None, output_field: Any = None) -> Col:
        if alias is None:  # Django is compiling a constraint, which can read only its own row.
            return super().get_col(alias, output_field)  # type: ignore[arg-type]
        return _WholeCount(alias, self, output_field)

    def deconstruct(self) -> Any:
        name, _, args, kwargs = super().deconstruct()
        # Migrations see a plain field, because early ones run before the table of parts exists.
        return name, "django.db.models.BigIntegerField", args, kwargs


class Application(StartRated, models.Model):
    """A tenant, with its quotas and their counters.

    A transaction locks this row after all others (docs/internals/decisions/transactions.md).
    """

    application_id = IdField(primary_key=True, db_comment="32 hex digits")
    name = ExactTextField(max_length=128, db_comment="printable, compared byte for byte")
    max_unfinished = models.BigIntegerField(null=True, db_comment="maximum number of unfinished tasks; NULL: no limit")
    max_running = models.BigIntegerField(
        null=True, db_comment="maximum number of reserved or running tasks; NULL: no limit"
    )
    start_rate_starts = models.BigIntegerField(null=True, db_comment="rate limit: starts per period; NULL: no limit")
    start_rate_per_ms = models.BigIntegerField(null=True, db_comment="rate limit: length of the period")
    start_level = models.BigIntegerField(
        default=0, db_comment="tokens left in the rate limit's bucket, multiplied by the period in microseconds"
    )
    start_level_at = InstantField(default=0, db_comment="when start_level was computed")
    unfinished = CountField(default=0, db_comment="number of unfinished tasks; add orbit_count_part for the total")
    running = CountField(
        default=0, db_comment="number of reserved or running tasks; add orbit_count_part for the total"
    )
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
    application = Reference(
        Application, db_comment="the application that owns it", related_name="namespaces", db_index=True
    )
    name = ExactTextField(max_length=128, db_comment="printable, unique in the application")
    environment = ExactTextField(max_length=128, db_comment="a label for display, such as production or test")
    policy = AsciiField(max_length=6, choices=Policy.choices, db_comment="how tasks are ordered: AGED or STRICT")
    default_priority = models.SmallIntegerField(
        default=0, db_comment="under STRICT, the priority if neither task nor queue sets one"
    )
    resource_limit = models.IntegerField(default=1, db_comment="how many tasks may hold one resource key at once")
    max_plans = models.IntegerField(null=True, db_comment="maximum number of unpaused plans; NULL: no limit")
    # Only the operation intents of `lifecycle_app` count against this limit. Tasks do not.
    weekly_limit = models.BigIntegerField(
        null=True, db_comment="maximum usage per requester and ISO week; NULL: no limit"
    )
    # Ties the namespace to one Django project. After `orbit_release_namespace`, the next project gets it.
    outbox = LongTextField(null=True, db_comment="JSON fingerprint of the Django project's outbox; empty once released")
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
    held_until: Any

    @property
    def hold_ends_at(self) -> datetime | None:
        """Returns the end of the current hold, or None. It uses this process's clock, so it is only for display."""
        return self.held_until if self.held_until and self.held_until > datetime.now(UTC) else None


class Queue(StartRated, Holdable, models.Model):
    """A queue of tasks. Its limits and counters are in one row, which is locked after tasks and resource keys."""

    queue_id = IdField(primary_key=True, db_comment="32 hex digits")
    namespace = Reference(
        Namespace, db_comment="the namespace that it belongs to", related_name="queues", db_index=True
    )
    application = Reference(Application, db_comment="the application that owns the namespace", db_index=True)
    name = ExactTextField(max_length=128, db_comment="printable, unique in the namespace")
    paused = models.BooleanField(default=False, db_comment="a paused queue accepts tasks but starts none")
    pause_reason = models.CharField(max_length=1000, null=True, db_comment="why it was paused")
    max_unfinished = models.BigIntegerField(null=True, db_comment="maximum number of unfinished tasks; NULL: no limit")
    max_running = models.BigIntegerField(
        null=True, db_comment="maximum number of reserved or running tasks; NULL: no limit"
    )
    start_rate_starts = models.BigIntegerField(null=True, db_comment="rate limit: starts per period; NULL: no limit")
    start_rate_per_ms = models.BigIntegerField(null=True, db_comment="rate limit: length of the period")
    start_level = models.BigIntegerField(
        default=0, db_comment="tokens left in the rate limit's bucket, multiplied by the period in microseconds"
    )
    start_level_at = InstantField(default=0, db_comment="when start_level was computed")
    weight = models.SmallIntegerField(default=1, db_comment="under STRICT, its share among tasks of equal priority")
    default_priority = models.SmallIntegerField(
        null=True, db_comment="under STRICT, the priority of tasks that set none"
    )
    retry_priority = AsciiField(
        max_length=5,
        choices=RetryPriority.choices,
        default=RetryPriority.KEEP,
        db_comment="under STRICT, the priority of a retry: KEEP or LOWER",
    )
    unfinished = CountField(default=0, db_comment="number of unfinished tasks; add orbit_count_part for the total")
    running = CountField(
        default=0, db_comment="number of reserved or running tasks; add orbit_count_part for the total"
    )
    revision = models.BigIntegerField(default=1, db_comment="increases with each change of the settings")
    created_at = InstantField(db_comment="microseconds since the epoch, UTC")
    updated_at = InstantField(db_comment="microseconds since the epoch, UTC")
    key_max_running = models.BigIntegerField(
        null=True, db_comment="default max_running of each fairness key; NULL: no limit"
    )
    key_start_rate_starts = models.BigIntegerField(
        null=True, db_comment="default rate limit of a fairness key: starts per period"
    )
    key_start_rate_per_ms = models.BigIntegerField(
        null=True, db_comment="default rate limit of a fairness key: the period"
    )
    has_fairness_keys = models.BooleanField(db_default=False, db_comment="whether an unfinished task may have a key")
    has_restricted_keys = models.BooleanField(
        db_default=False, db_comment="whether a fairness key is paused or has its own limit"
    )
    key_clock = models.BigIntegerField(
        db_default=0, db_comment="current position of the round robin between fairness keys"
    )
    keyless_turn = models.BigIntegerField(
        db_default=0, db_comment="round robin position of the tasks without a fairness key"
    )
    deleted_at = InstantField(null=True, db_comment="when it was deleted; the row stays for its history")
    parts_folded_at = InstantField(
        null=True, db_comment="when its orbit_count_part rows were last added in; NULL: it has none"
    )
    held_until = InstantField(null=True, db_comment="the end of a hold set by a snooze; no task starts before it")
    keys_held_until = InstantField(null=True, db_comment="the latest end of any fairness key's hold")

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
                # A CHECK passes if it is NULL, so a missing limit must be excluded explicitly.
                "queue_deleted_accepts_nothing",
                Q(deleted_at__isnull=True) | Q(unfinished=0, max_unfinished=0, max_unfinished__isnull=False),
            ),
        ]

    def __str__(self) -> str:
        return f"{self.namespace} / {self.name}"

    @property
    def key_start_rate(self) -> tuple[int, int] | None:
        starts, per_ms = self.key_start_rate_starts, self.key_start_rate_per_ms
        return None if starts is None or per_ms is None else (starts, per_ms)


class Credential(models.Model):
    """A bearer token of one namespace. Orbit shows the token once, and stores its SHA-256."""

    credential_id = IdField(primary_key=True, db_comment="32 hex digits")
    namespace = Reference(Namespace, db_comment="the namespace that it gives access to", db_index=True)
    name = ExactTextField(max_length=64, default="", db_default="", db_comment="display name; may be empty")
    token_digest = DigestField(max_length=32, db_comment="SHA-256 of the token")
    token_prefix = AsciiField(max_length=16, db_comment="the token's first characters, for display")
    actions = AsciiField(max_length=512, db_comment="permitted actions, sorted and separated by spaces")
    all_queues = models.BooleanField(default=True, db_comment="whether it can use every queue of the namespace")
    expires_at = InstantField(null=True, db_comment="when it expires; NULL: never")
    revoked_at = InstantField(null=True, db_comment="when it was revoked")
    rotated_to = IdField(null=True, db_comment="the credential that replaced it in a rotation")
    last_used_at = InstantField(null=True, db_comment="when it was last used, to the minute")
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
    """Gives a credential access to one queue. It applies only if `all_queues` is false."""

    credential = Reference(
        Credential, related_name="queue_scope", db_comment="the restricted credential", db_index=True
    )
    queue = Reference(Queue, db_comment="a queue that it can use", db_index=True)

    class Meta:
        db_table = "orbit_credential_queue"
        constraints = [models.UniqueConstraint(fields=["credential", "queue"], name="credential_queue_unique")]


class Handler(models.Model):
    """Maps a handler to a small integer for the claim index, so that claims never scan tasks of other handlers."""

    handler_ref = models.BigAutoField(primary_key=True, db_comment="surrogate key, which keeps the claim index small")
    namespace = Reference(Namespace, db_comment="the namespace that it belongs to", db_index=True)
    handler = ExactTextField(max_length=128, db_comment="printable, compared byte for byte")
    handler_version = ExactTextField(max_length=128, db_comment="printable, compared byte for byte")
    with_steps = models.BooleanField(
        db_default=False, db_comment="true for tasks with recorded steps, which need a worker that supports steps"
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
    """A key that at most `resource_limit` tasks of a namespace hold at once. Its row lock protects `held`."""

    resource_ref = models.BigAutoField(primary_key=True, db_comment="surrogate key, which task rows refer to")
    namespace = Reference(Namespace, db_comment="the namespace that it belongs to", db_index=True)
    resource_key = ExactTextField(max_length=128, db_comment="printable, compared byte for byte")
    held = models.IntegerField(default=0, db_comment="number of RESERVED, RUNNING or UNKNOWN tasks with the key")
    recheck_at = InstantField(
        null=True, db_comment="when to check again for waiting tasks that can run; NULL: no check is needed"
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

    user_id = models.IntegerField(db_comment="primary key of the Django user")
    application = Reference(Application, db_comment="an application that the user can see")

    class Meta:
        db_table = "orbit_operator_tenant"
        constraints = [models.UniqueConstraint(fields=["user_id", "application"], name="operator_tenant_unique")]

    def __str__(self) -> str:
        return f"{self.user_id} {self.application_id}"


class CountPart(models.Model):
    """One process's changes to the counts of a queue and its application, which their rows do not show yet."""

    part_ref = models.BigAutoField(primary_key=True, db_comment="surrogate key")
    queue = Reference("tasks_app.Queue", db_comment="the queue whose tasks are counted")
    application = Reference("tasks_app.Application", db_comment="the application that owns the queue", db_index=True)
    writer = AsciiField(
        max_length=32, db_comment="the incarnation of the node that writes it; empty for other processes"
    )
    unfinished = models.BigIntegerField(default=0, db_comment="change in unfinished tasks; may be negative")
    running = models.BigIntegerField(default=0, db_comment="change in reserved and running tasks; may be negative")

    class Meta:
        db_table = "orbit_count_part"
        default_permissions = ()
        constraints = [models.UniqueConstraint(fields=["queue", "writer"], name="count_part_unique")]

    def __str__(self) -> str:
        return f"{self.queue_id} {self.writer}"


def count_sql(connection: BaseDatabaseWrapper, alias: str, key: str, column: str) -> str:
    """Returns SQL for a count column of the row `alias` plus its parts. `key` is the name of the row's primary key."""
    parts = f"SELECT COALESCE(SUM(part.{column}), 0) FROM orbit_count_part part WHERE part.{key} = {alias}.{key}"
    return f"CAST({alias}.{column} + ({parts}) AS {models.BigIntegerField().cast_db_type(connection)})"


class _WholeCount(Col):
    def as_sql(self, compiler: Any, connection: BaseDatabaseWrapper) -> Any:
        column, params = super().as_sql(compiler, connection)
        alias, _, name = column.rpartition(".")
        return count_sql(connection, alias, self.target.model._meta.pk.attname, name), params


class HandlerPause(models.Model):
    """Marks a handler as paused. It applies to every version, so that a deployment does not end the pause."""

    pause_ref = models.BigAutoField(primary_key=True, db_comment="surrogate key")
    namespace = Reference(Namespace, db_comment="the handler's namespace")
    handler = ExactTextField(max_length=128, db_comment="the handler's name")
    reason = models.CharField(max_length=1000, db_comment="the reason that the operator gave")
    paused_at = InstantField(db_comment="when it was paused")

    class Meta:
        db_table = "orbit_handler_pause"
        default_permissions = ()
        constraints = [models.UniqueConstraint(fields=["namespace", "handler"], name="handler_pause_unique")]

    def __str__(self) -> str:
        return self.handler
