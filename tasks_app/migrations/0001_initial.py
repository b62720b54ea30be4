from django.db import migrations
from django.db.models import (
    DO_NOTHING,
    BigAutoField,
    BigIntegerField,
    BooleanField,
    CharField,
    CheckConstraint,
    F,
    GeneratedField,
    Index,
    IntegerField,
    OneToOneField,
    Q,
    SmallIntegerField,
    UniqueConstraint,
)

from tasks_app.fields import AsciiField, DigestField, ExactTextField, IdField, InstantField, LongTextField, Reference
from tasks_app.models.constraints import at_least, exactly_when, in_range, is_member, only_when
from tasks_app.models.generated import ColumnSql


class Migration(migrations.Migration):
    initial = True

    dependencies = []

    operations = [
        migrations.CreateModel(
            name="Namespace",
            fields=[
                ("namespace_id", IdField(db_comment="32 hex digits", primary_key=True, serialize=False)),
                ("name", ExactTextField(db_comment="printable, unique in the application", max_length=128)),
                (
                    "environment",
                    ExactTextField(db_comment="label for people, such as production or test", max_length=128),
                ),
                ("policy", AsciiField(db_comment="AGED or STRICT, fixed when made", max_length=6)),
                (
                    "default_priority",
                    SmallIntegerField(db_comment="STRICT: priority where nothing else says one", default=0),
                ),
                (
                    "resource_limit",
                    IntegerField(db_comment="how many tasks may hold one resource key at once", default=1),
                ),
                (
                    "weekly_limit",
                    BigIntegerField(db_comment="operations per requester and ISO week; NULL: no limit", null=True),
                ),
                ("created_at", InstantField(db_comment="microseconds since the epoch, UTC")),
            ],
            options={"db_table": "orbit_namespace"},
        ),
        migrations.CreateModel(
            name="Application",
            fields=[
                ("application_id", IdField(db_comment="32 hex digits", primary_key=True, serialize=False)),
                ("name", ExactTextField(db_comment="printable, compared byte for byte", max_length=128)),
                ("max_unfinished", BigIntegerField(db_comment="most unfinished tasks; NULL: no limit", null=True)),
                (
                    "max_running",
                    BigIntegerField(db_comment="most tasks reserved or running; NULL: no limit", null=True),
                ),
                (
                    "start_rate_starts",
                    BigIntegerField(
                        db_comment="start budget: `start_rate_starts` starts, refilled evenly over `start_rate_per_ms`",
                        null=True,
                    ),
                ),
                (
                    "start_rate_per_ms",
                    BigIntegerField(
                        db_comment="start budget: `start_rate_starts` starts, refilled evenly over `start_rate_per_ms`",
                        null=True,
                    ),
                ),
                (
                    "start_level",
                    BigIntegerField(db_comment="start budget left at start_level_at, in starts x per_us", default=0),
                ),
                (
                    "start_level_at",
                    InstantField(db_comment="when start_level was true (microseconds since the epoch)", default=0),
                ),
                ("unfinished", BigIntegerField(db_comment="tasks in an unfinished state", default=0)),
                ("running", BigIntegerField(db_comment="tasks reserved or running: running permits held", default=0)),
                ("created_at", InstantField(db_comment="microseconds since the epoch, UTC")),
            ],
            options={
                "db_table": "orbit_application",
                "permissions": [("set_application_quotas", "Can change the quotas of applications")],
                "constraints": [
                    UniqueConstraint(fields=("name",), name="application_name_unique"),
                    at_least("application_max_unfinished_not_negative", "max_unfinished", 0, null=True),
                    at_least("application_max_running_not_negative", "max_running", 0, null=True),
                    at_least("application_unfinished_not_negative", "unfinished", 0),
                    at_least("application_running_not_negative", "running", 0),
                    CheckConstraint(
                        condition=Q(start_rate_per_ms__isnull=True, start_rate_starts__isnull=True)
                        | Q(
                            start_rate_per_ms__gte=1,
                            start_rate_per_ms__isnull=False,
                            start_rate_per_ms__lte=2678400000,
                            start_rate_starts__gte=1,
                            start_rate_starts__isnull=False,
                            start_rate_starts__lte=1000000,
                        ),
                        name="application_start_rate_is_whole",
                    ),
                ],
            },
        ),
        migrations.CreateModel(
            name="EventHead",
            fields=[
                (
                    "namespace",
                    OneToOneField(
                        db_comment="whose feed",
                        db_constraint=False,
                        on_delete=DO_NOTHING,
                        primary_key=True,
                        serialize=False,
                        to="tasks_app.namespace",
                    ),
                ),
                ("position", BigIntegerField(db_comment="last position given", default=0)),
            ],
            options={"db_table": "orbit_event_head"},
        ),
        migrations.AddField(
            model_name="namespace",
            name="application",
            field=Reference(db_comment="owner", related_name="namespaces", to="tasks_app.application", db_index=True),
        ),
        migrations.CreateModel(
            name="Event",
            fields=[
                (
                    "event_id",
                    IdField(
                        db_comment="32 hex digits, time-ordered by the database's clock",
                        primary_key=True,
                        serialize=False,
                    ),
                ),
                ("task_id", IdField(db_comment="of which task")),
                ("queue_id", IdField(db_comment="its queue")),
                ("type", AsciiField(db_comment="what happened", max_length=16)),
                ("revision", BigIntegerField(db_comment="revision of the task after it")),
                ("state", AsciiField(db_comment="state of the task after it", max_length=9)),
                ("created_at", InstantField(db_comment="the database's clock in that transaction")),
                ("data", LongTextField(db_comment="JSON object, by type", null=True)),
                (
                    "position",
                    BigIntegerField(
                        db_comment="place in the namespace's feed, given after commit (docs/decisions/event-feed.md)",
                        null=True,
                    ),
                ),
                ("namespace", Reference(db_comment="tenant", to="tasks_app.namespace")),
            ],
            options={
                "db_table": "orbit_event",
                "indexes": [Index(fields=["task_id", "event_id"], name="event_of_task")],
                "constraints": [
                    is_member(
                        "event_type_known",
                        "type",
                        [
                            "ACCEPTED",
                            "STARTED",
                            "PROGRESS",
                            "YIELDED",
                            "RETRY_SCHEDULED",
                            "CANCEL_REQUESTED",
                            "SUCCEEDED",
                            "FAILED",
                            "CANCELED",
                            "EXPIRED",
                            "UNKNOWN",
                            "RECONCILED",
                            "REPLAYED",
                            "DISMISSED",
                        ],
                    ),
                    is_member(
                        "event_state_known",
                        "state",
                        [
                            "SCHEDULED",
                            "READY",
                            "RESERVED",
                            "RUNNING",
                            "UNKNOWN",
                            "SUCCEEDED",
                            "FAILED",
                            "CANCELED",
                            "EXPIRED",
                        ],
                    ),
                    at_least("event_revision_positive", "revision", 1),
                    UniqueConstraint(fields=("namespace", "position"), name="event_position_unique"),
                ],
            },
        ),
        migrations.CreateModel(
            name="Credential",
            fields=[
                ("credential_id", IdField(db_comment="32 hex digits", primary_key=True, serialize=False)),
                ("token_digest", DigestField(db_comment="SHA-256 of the token", max_length=32)),
                ("token_prefix", AsciiField(db_comment="first characters, to recognise a token by", max_length=16)),
                ("actions", AsciiField(db_comment="space-separated actions, sorted", max_length=512)),
                ("all_queues", BooleanField(db_comment="scope: every queue of the namespace", default=True)),
                ("expires_at", InstantField(db_comment="no longer valid from then on; NULL: never", null=True)),
                ("revoked_at", InstantField(db_comment="when it was revoked", null=True)),
                ("rotated_to", IdField(db_comment="the credential that takes its place", null=True)),
                ("last_used_at", InstantField(db_comment="to the minute", null=True)),
                ("created_at", InstantField(db_comment="microseconds since the epoch, UTC")),
                ("namespace", Reference(db_comment="what it belongs to", to="tasks_app.namespace", db_index=True)),
            ],
            options={
                "db_table": "orbit_credential",
                "permissions": [("manage_credentials", "Can issue, rotate and revoke credentials")],
                "indexes": [Index(fields=["namespace"], name="credential_by_namespace")],
                "constraints": [
                    UniqueConstraint(fields=("token_digest",), name="credential_token_digest_unique"),
                    only_when(
                        "credential_expires_after_creation", "expires_at", condition=Q(expires_at__gt=F("created_at"))
                    ),
                ],
            },
        ),
        migrations.CreateModel(
            name="AuditEntry",
            fields=[
                ("audit_id", IdField(db_comment="32 hex digits, time-ordered", primary_key=True, serialize=False)),
                ("actor_kind", AsciiField(db_comment="what kind of actor", max_length=10)),
                ("actor", ExactTextField(db_comment="credential id, user name or command", max_length=150)),
                ("action", AsciiField(db_comment="verb, such as task.submit", max_length=64)),
                ("object_type", AsciiField(db_comment="task, queue, plan, credential, operation, …", max_length=32)),
                ("object_id", ExactTextField(db_comment="id of the object", max_length=64)),
                ("request_id", IdField(db_comment="the request that did it", null=True)),
                ("reason", CharField(db_comment="as given by the actor", max_length=1000, null=True)),
                ("revision_before", BigIntegerField(db_comment="revision that was seen", null=True)),
                ("revision_after", BigIntegerField(db_comment="revision that it made", null=True)),
                ("data", LongTextField(db_comment="JSON object: what changed; no payloads, no secrets", null=True)),
                ("created_at", InstantField(db_comment="the database's clock in that transaction")),
                (
                    "namespace",
                    Reference(db_comment="tenant; NULL: above namespaces", null=True, to="tasks_app.namespace"),
                ),
            ],
            options={
                "db_table": "orbit_audit_entry",
                "permissions": [("export_audit", "Can export the audit trail")],
                "indexes": [
                    Index(fields=["object_id", "audit_id"], name="audit_of_object"),
                    Index(fields=["actor_kind", "audit_id"], name="audit_of_kind"),
                ],
                "constraints": [
                    is_member("audit_actor_kind_known", "actor_kind", ["CREDENTIAL", "USER", "COMMAND", "SYSTEM"])
                ],
            },
        ),
        migrations.CreateModel(
            name="Handler",
            fields=[
                (
                    "handler_ref",
                    BigAutoField(
                        db_comment="stands for the handler in the claim index", primary_key=True, serialize=False
                    ),
                ),
                ("handler", ExactTextField(db_comment="printable, compared byte for byte", max_length=128)),
                ("handler_version", ExactTextField(db_comment="printable, compared byte for byte", max_length=128)),
                ("namespace", Reference(db_comment="whose handler", to="tasks_app.namespace", db_index=True)),
            ],
            options={
                "db_table": "orbit_handler",
                "constraints": [
                    UniqueConstraint(fields=("namespace", "handler", "handler_version"), name="handler_unique")
                ],
            },
        ),
        migrations.CreateModel(
            name="IdempotencyRecord",
            fields=[
                (
                    "record_id",
                    IdField(
                        db_comment="time-ordered, so that retention walks the primary key",
                        primary_key=True,
                        serialize=False,
                    ),
                ),
                ("operation", AsciiField(db_comment="the space of keys", max_length=16)),
                ("idempotency_key", AsciiField(db_comment="the caller's key", max_length=128)),
                ("digest", DigestField(db_comment="SHA-256 of the normalised request", max_length=32)),
                ("task_id", IdField(db_comment="receipt: the task; NULL for a selection", null=True)),
                ("queue_id", IdField(db_comment="receipt: its queue", null=True)),
                (
                    "selection",
                    LongTextField(db_comment="tasks.replay: the frozen selection, JSON list of task ids", null=True),
                ),
                ("created_at", InstantField(db_comment="receipt: when the task was accepted")),
                ("namespace", Reference(db_comment="tenant", to="tasks_app.namespace")),
            ],
            options={
                "db_table": "orbit_idempotency_record",
                "constraints": [
                    UniqueConstraint(
                        fields=("namespace", "operation", "idempotency_key"), name="idempotency_key_unique"
                    ),
                    is_member(
                        "idempotency_operation_known",
                        "operation",
                        ["task.submit", "task.replay", "tasks.replay", "plan.trigger", "plan.fire"],
                    ),
                    CheckConstraint(
                        condition=Q(queue_id__isnull=False, selection__isnull=True, task_id__isnull=False)
                        | Q(selection__isnull=False, task_id__isnull=True),
                        name="idempotency_record_has_receipt_or_selection",
                    ),
                ],
            },
        ),
        migrations.CreateModel(
            name="Node",
            fields=[
                (
                    "node_id",
                    ExactTextField(db_comment="ORBIT_NODE_ID", max_length=64, primary_key=True, serialize=False),
                ),
                ("incarnation", IdField(db_comment="one per process start")),
                ("state", AsciiField(db_comment="of this incarnation", max_length=8)),
                ("roles", AsciiField(db_comment="space-separated roles", max_length=128)),
                ("version", AsciiField(db_comment="Orbit version", max_length=32)),
                ("connections", IntegerField(db_comment="worker connections at the last heartbeat", default=0)),
                ("started_at", InstantField(db_comment="microseconds since the epoch, UTC")),
                ("heartbeat_at", InstantField(db_comment="last sign of life, by the database's clock")),
            ],
            options={
                "db_table": "orbit_node",
                "constraints": [is_member("node_state_known", "state", ["STARTING", "SERVING", "DRAINING", "STOPPED"])],
            },
        ),
        migrations.CreateModel(
            name="Observation",
            fields=[
                ("observation_id", SmallIntegerField(db_comment="always 1", primary_key=True, serialize=False)),
                (
                    "due_at",
                    InstantField(db_comment="not looked again before; grows with every look that is begun or kept"),
                ),
                (
                    "data",
                    LongTextField(db_comment="JSON object: what was seen; names and numbers, no payloads", null=True),
                ),
            ],
            options={"db_table": "orbit_observation", "default_permissions": ()},
        ),
        migrations.CreateModel(
            name="Plan",
            fields=[
                ("plan_id", IdField(db_comment="32 hex digits", primary_key=True, serialize=False)),
                ("name", ExactTextField(db_comment="printable, unique in the namespace", max_length=128)),
                ("active_version", IntegerField(db_comment="the version that fires", default=1)),
                ("versions", IntegerField(db_comment="how many versions there are", default=1)),
                ("paused", BooleanField(db_comment="times that pass while paused never count", default=False)),
                ("note", CharField(db_comment="said when pausing or resuming", max_length=1000, null=True)),
                ("revision", BigIntegerField(db_comment="grows with every change", default=1)),
                ("activated_at", InstantField(db_comment="intervals count from here")),
                (
                    "next_fire_at",
                    InstantField(db_comment="next instant to fire; NULL: paused or never again", null=True),
                ),
                ("last_fired_at", InstantField(db_comment="last instant that was fired", null=True)),
                ("missed", BigIntegerField(db_comment="firings counted as missed", default=0)),
                ("created_by", IdField(db_comment="credential whose rights the plan was made with", null=True)),
                ("created_at", InstantField(db_comment="microseconds since the epoch, UTC")),
                ("updated_at", InstantField(db_comment="microseconds since the epoch, UTC")),
                ("namespace", Reference(db_comment="tenant", to="tasks_app.namespace", db_index=True)),
            ],
            options={
                "db_table": "orbit_plan",
                "permissions": [("operate_plan", "Can pause, resume and trigger plans")],
                "indexes": [Index(fields=["next_fire_at"], name="plan_to_fire")],
                "constraints": [
                    UniqueConstraint(fields=("namespace", "name"), name="plan_name_unique"),
                    at_least("plan_revision_positive", "revision", 1),
                    CheckConstraint(
                        condition=Q(active_version__gte=1, active_version__lte=F("versions")),
                        name="plan_active_version_exists",
                    ),
                    CheckConstraint(
                        condition=Q(paused=False) | Q(next_fire_at__isnull=True), name="plan_paused_fires_nothing"
                    ),
                ],
            },
        ),
        migrations.CreateModel(
            name="PlanFiring",
            fields=[
                ("id", BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("version", IntegerField(db_comment="the version that fired")),
                ("fire_time", InstantField(db_comment="the planned instant")),
                ("status", AsciiField(db_comment="what became of it", max_length=8)),
                ("task_id", IdField(db_comment="the task it submitted", null=True)),
                ("error", LongTextField(db_comment="JSON error of a refused firing", null=True)),
                ("created_at", InstantField(db_comment="when it was noticed")),
                ("plan", Reference(db_comment="of", related_name="firings", to="tasks_app.plan")),
            ],
            options={
                "db_table": "orbit_plan_firing",
                "constraints": [
                    UniqueConstraint(fields=("plan", "fire_time"), name="plan_firing_unique"),
                    is_member("plan_firing_status_known", "status", ["ACCEPTED", "REFUSED", "SKIPPED", "MISSED"]),
                    exactly_when("plan_firing_accepted_has_task", "task_id", condition=Q(status="ACCEPTED")),
                    exactly_when("plan_firing_refused_has_error", "error", condition=Q(status="REFUSED")),
                ],
            },
        ),
        migrations.CreateModel(
            name="PlanVersion",
            fields=[
                ("id", BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("version", IntegerField(db_comment="1 for the first")),
                ("definition", LongTextField(db_comment="JSON as sent")),
                ("created_at", InstantField(db_comment="microseconds since the epoch, UTC")),
                ("plan", Reference(db_comment="of", related_name="version_set", to="tasks_app.plan")),
            ],
            options={
                "db_table": "orbit_plan_version",
                "constraints": [
                    UniqueConstraint(fields=("plan", "version"), name="plan_version_unique"),
                    at_least("plan_version_positive", "version", 1),
                ],
            },
        ),
        migrations.CreateModel(
            name="Queue",
            fields=[
                ("queue_id", IdField(db_comment="32 hex digits", primary_key=True, serialize=False)),
                ("name", ExactTextField(db_comment="printable, unique in the namespace", max_length=128)),
                ("paused", BooleanField(db_comment="paused: accepts, starts nothing", default=False)),
                ("pause_reason", CharField(db_comment="why it was paused", max_length=1000, null=True)),
                ("max_unfinished", BigIntegerField(db_comment="most unfinished tasks; NULL: no limit", null=True)),
                (
                    "max_running",
                    BigIntegerField(db_comment="most tasks reserved or running; NULL: no limit", null=True),
                ),
                (
                    "start_rate_starts",
                    BigIntegerField(
                        db_comment="start budget: `start_rate_starts` starts, refilled evenly over `start_rate_per_ms`",
                        null=True,
                    ),
                ),
                (
                    "start_rate_per_ms",
                    BigIntegerField(
                        db_comment="start budget: `start_rate_starts` starts, refilled evenly over `start_rate_per_ms`",
                        null=True,
                    ),
                ),
                (
                    "start_level",
                    BigIntegerField(db_comment="start budget left at start_level_at, in starts x per_us", default=0),
                ),
                (
                    "start_level_at",
                    InstantField(db_comment="when start_level was true (microseconds since the epoch)", default=0),
                ),
                ("weight", SmallIntegerField(db_comment="STRICT: share among queues of one priority tier", default=1)),
                (
                    "default_priority",
                    SmallIntegerField(db_comment="STRICT: priority where the submit says none", null=True),
                ),
                ("retry_priority", AsciiField(db_comment="KEEP or LOWER (STRICT)", default="KEEP", max_length=5)),
                ("unfinished", BigIntegerField(db_comment="tasks in an unfinished state", default=0)),
                ("running", BigIntegerField(db_comment="tasks reserved or running: running permits held", default=0)),
                ("revision", BigIntegerField(db_comment="grows with every change of the settings", default=1)),
                ("created_at", InstantField(db_comment="microseconds since the epoch, UTC")),
                ("updated_at", InstantField(db_comment="microseconds since the epoch, UTC")),
                (
                    "application",
                    Reference(db_comment="owner of the namespace", to="tasks_app.application", db_index=True),
                ),
                (
                    "namespace",
                    Reference(db_comment="owner", related_name="queues", to="tasks_app.namespace", db_index=True),
                ),
            ],
            options={
                "db_table": "orbit_queue",
                "permissions": [
                    ("pause_queue", "Can pause and resume queues"),
                    ("set_queue_limits", "Can change the limits of queues"),
                ],
                "constraints": [
                    UniqueConstraint(fields=("namespace", "name"), name="queue_name_unique"),
                    at_least("queue_max_unfinished_not_negative", "max_unfinished", 0, null=True),
                    at_least("queue_max_running_not_negative", "max_running", 0, null=True),
                    at_least("queue_unfinished_not_negative", "unfinished", 0),
                    at_least("queue_running_not_negative", "running", 0),
                    at_least("queue_revision_positive", "revision", 1),
                    CheckConstraint(
                        condition=Q(start_rate_per_ms__isnull=True, start_rate_starts__isnull=True)
                        | Q(
                            start_rate_per_ms__gte=1,
                            start_rate_per_ms__isnull=False,
                            start_rate_per_ms__lte=2678400000,
                            start_rate_starts__gte=1,
                            start_rate_starts__isnull=False,
                            start_rate_starts__lte=1000000,
                        ),
                        name="queue_start_rate_is_whole",
                    ),
                    in_range("queue_weight_in_range", "weight", 1, 100),
                    only_when(
                        "queue_default_priority_in_range",
                        "default_priority",
                        condition=Q(default_priority__gte=-9, default_priority__lte=9),
                    ),
                    is_member("queue_retry_priority_known", "retry_priority", ["KEEP", "LOWER"]),
                    CheckConstraint(
                        condition=Q(paused=True) | Q(pause_reason__isnull=True),
                        name="queue_pause_reason_only_when_paused",
                    ),
                ],
            },
        ),
        migrations.CreateModel(
            name="CredentialQueue",
            fields=[
                ("id", BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                (
                    "credential",
                    Reference(
                        db_comment="whose scope", related_name="queue_scope", to="tasks_app.credential", db_index=True
                    ),
                ),
                ("queue", Reference(db_comment="what it may touch", to="tasks_app.queue", db_index=True)),
            ],
            options={
                "db_table": "orbit_credential_queue",
                "constraints": [UniqueConstraint(fields=("credential", "queue"), name="credential_queue_unique")],
            },
        ),
        migrations.CreateModel(
            name="ResourceKey",
            fields=[
                (
                    "resource_ref",
                    BigAutoField(db_comment="stands for the key in task rows", primary_key=True, serialize=False),
                ),
                ("resource_key", ExactTextField(db_comment="printable, compared byte for byte", max_length=128)),
                ("held", IntegerField(db_comment="permits held: tasks RESERVED, RUNNING or UNKNOWN", default=0)),
                (
                    "recheck_at",
                    InstantField(
                        db_comment="waiters were passed over because locked: look again; NULL: no need", null=True
                    ),
                ),
                ("namespace", Reference(db_comment="whose key", to="tasks_app.namespace", db_index=True)),
            ],
            options={
                "db_table": "orbit_resource_key",
                "indexes": [Index(fields=["recheck_at"], name="resource_key_to_recheck")],
                "constraints": [
                    UniqueConstraint(fields=("namespace", "resource_key"), name="resource_key_unique"),
                    at_least("resource_key_held_not_negative", "held", 0),
                ],
            },
        ),
        migrations.CreateModel(
            name="Task",
            fields=[
                ("task_id", IdField(db_comment="32 hex digits, time-ordered", primary_key=True, serialize=False)),
                ("payload_version", ExactTextField(db_comment="printable", max_length=128)),
                ("payload", LongTextField(db_comment="JSON exactly as sent")),
                ("priority", SmallIntegerField(db_comment="AGED 0..9, STRICT -9..9")),
                (
                    "tier",
                    SmallIntegerField(
                        db_comment="STRICT: minus the priority, so that ascending is urgent first; AGED: 0"
                    ),
                ),
                ("state", AsciiField(db_comment="see states.py", max_length=9)),
                (
                    "lane",
                    SmallIntegerField(
                        choices=[
                            (0, "open"),
                            (1, "open, with a resource key that has a free permit"),
                            (2, "held: its resource key has no free permit"),
                            (3, "yielded: to be seen again at `visible_at`"),
                        ],
                        db_comment="READY: 0 open, 1 open keyed, 2 held by its key, 3 yielded",
                        default=0,
                    ),
                ),
                ("revision", BigIntegerField(db_comment="grows by one with every change that has an event", default=1)),
                ("attempts", IntegerField(db_comment="starts so far", default=0)),
                ("max_attempts", IntegerField(db_comment="most starts")),
                ("losses", IntegerField(db_comment="leases that ran out on a started attempt", default=0)),
                ("retry_mode", AsciiField(db_comment="NEVER or SAFE", max_length=5)),
                ("initial_backoff_ms", BigIntegerField(db_comment="SAFE: wait before the second start", default=0)),
                ("max_backoff_ms", BigIntegerField(db_comment="SAFE: longest wait", default=0)),
                ("multiplier", SmallIntegerField(db_comment="SAFE: growth of the wait", default=1)),
                ("available_at", InstantField(db_comment="earliest start (microseconds since the epoch, UTC)")),
                (
                    "dispatch_at",
                    GeneratedField(
                        db_comment="order within a queue: available_at - priority x 30 s (AGED), available_at (STRICT)",
                        db_persist=True,
                        expression=ColumnSql(
                            "available_at - (priority + tier) * 30000000", output_field=InstantField()
                        ),
                        output_field=InstantField(),
                    ),
                ),
                (
                    "visible_at",
                    InstantField(
                        db_comment="a yielded task is not claimed before; leaves its place in line alone", null=True
                    ),
                ),
                ("deadline_at", InstantField(db_comment="total deadline", null=True)),
                ("attempt_timeout_ms", BigIntegerField(db_comment="longest single attempt", null=True)),
                ("fencing_token", BigIntegerField(db_comment="grows with every reservation", default=0)),
                ("attempt_id", IdField(db_comment="the current reservation or attempt", null=True)),
                ("session_id", IdField(db_comment="worker session that holds it", null=True)),
                ("lease_until", InstantField(db_comment="when the reservation or the running lease ends", null=True)),
                ("started_at", InstantField(db_comment="start of the running attempt", null=True)),
                (
                    "cancel_requested_at",
                    InstantField(db_comment="when the cancel of a running task was asked for", null=True),
                ),
                ("yields", IntegerField(db_comment="reservations given way so far", default=0)),
                ("yieldable", BooleanField(db_comment="false once max_yields is reached", default=True)),
                ("result", LongTextField(db_comment="JSON exactly as reported", null=True)),
                ("error", LongTextField(db_comment='JSON {"code","message","details"?}', null=True)),
                ("error_code", ExactTextField(db_comment="error.code, to group by", max_length=128, null=True)),
                ("replayed_from", IdField(db_comment="the task this one replays", null=True)),
                ("replayed_as", IdField(db_comment="the task that replays this one", null=True)),
                ("dismissed_at", InstantField(db_comment="taken out of the dead letters", null=True)),
                ("plan_id", IdField(db_comment="the plan that fired it", null=True)),
                ("parent_task_id", IdField(db_comment="the running task that submitted it", null=True)),
                ("traceparent", AsciiField(db_comment="W3C trace context of the submit", max_length=55, null=True)),
                ("created_at", InstantField(db_comment="acceptance (microseconds since the epoch, UTC)")),
                ("updated_at", InstantField(db_comment="last change that has an event")),
                ("finished_at", InstantField(db_comment="end", null=True)),
                (
                    "wake_at",
                    GeneratedField(
                        db_comment="when maintenance must look at the row; NULL: never",
                        db_persist=True,
                        expression=ColumnSql(
                            "CASE WHEN state = 'SCHEDULED' THEN (CASE WHEN deadline_at < available_at THEN deadline_at ELSE available_at END) WHEN state = 'READY' AND lane = 3 THEN (CASE WHEN deadline_at < visible_at THEN deadline_at ELSE visible_at END) WHEN state = 'READY' THEN deadline_at WHEN state = 'RESERVED' THEN (CASE WHEN deadline_at < lease_until THEN deadline_at ELSE lease_until END) WHEN state = 'RUNNING' THEN lease_until END",
                            output_field=InstantField(null=True),
                        ),
                        output_field=InstantField(null=True),
                    ),
                ),
                (
                    "attention",
                    GeneratedField(
                        db_comment="UNKNOWN or DEAD: waits for a person; NULL otherwise",
                        db_persist=True,
                        expression=ColumnSql(
                            "CASE WHEN state = 'UNKNOWN' THEN 'UNKNOWN' WHEN state = 'FAILED' AND replayed_as IS NULL AND dismissed_at IS NULL THEN 'DEAD' END",
                            output_field=AsciiField(max_length=7, null=True),
                        ),
                        output_field=AsciiField(max_length=7, null=True),
                    ),
                ),
                ("application", Reference(db_comment="owner of the namespace", to="tasks_app.application")),
                (
                    "handler",
                    Reference(
                        db_column="handler_ref",
                        db_comment="handler and version as a small integer",
                        to="tasks_app.handler",
                    ),
                ),
                ("namespace", Reference(db_comment="tenant", to="tasks_app.namespace")),
                ("queue", Reference(db_comment="the line it stands in", to="tasks_app.queue")),
                (
                    "resource",
                    Reference(
                        db_column="resource_ref",
                        db_comment="resource key as an integer",
                        null=True,
                        to="tasks_app.resourcekey",
                    ),
                ),
            ],
            options={
                "db_table": "orbit_task",
                "permissions": [
                    ("read_payload", "Can read payloads, results and errors"),
                    ("cancel_task", "Can cancel tasks"),
                    ("reconcile_task", "Can reconcile tasks with an unknown outcome"),
                    ("replay_task", "Can replay one task"),
                    ("replay_tasks", "Can replay many tasks at once"),
                    ("dismiss_task", "Can dismiss dead letters"),
                    ("dismiss_tasks", "Can dismiss many dead letters at once"),
                ],
                "indexes": [
                    Index(
                        fields=["queue", "state", "lane", "handler", "tier", "dispatch_at", "available_at", "task_id"],
                        name="task_to_claim",
                    ),
                    Index(fields=["wake_at"], name="task_to_wake"),
                    Index(
                        fields=[
                            "resource",
                            "state",
                            "lane",
                            "queue",
                            "handler",
                            "tier",
                            "dispatch_at",
                            "available_at",
                            "task_id",
                        ],
                        name="task_waiting_for_resource",
                    ),
                    Index(fields=["namespace", "task_id"], name="task_in_namespace"),
                    Index(fields=["namespace", "attention", "task_id"], name="task_needing_attention"),
                ],
                "constraints": [
                    is_member(
                        "task_state_known",
                        "state",
                        [
                            "SCHEDULED",
                            "READY",
                            "RESERVED",
                            "RUNNING",
                            "UNKNOWN",
                            "SUCCEEDED",
                            "FAILED",
                            "CANCELED",
                            "EXPIRED",
                        ],
                    ),
                    is_member("task_retry_mode_known", "retry_mode", ["NEVER", "SAFE"]),
                    in_range("task_lane_known", "lane", 0, 3),
                    in_range("task_priority_in_range", "priority", -9, 9),
                    CheckConstraint(
                        condition=Q(priority__gte=0, tier=0) | Q(tier=F("priority") * -1),
                        name="task_tier_is_zero_or_minus_priority",
                    ),
                    at_least("task_revision_positive", "revision", 1),
                    at_least("task_attempts_not_negative", "attempts", 0),
                    at_least("task_losses_not_negative", "losses", 0),
                    at_least("task_yields_not_negative", "yields", 0),
                    at_least("task_fencing_token_not_negative", "fencing_token", 0),
                    CheckConstraint(
                        condition=Q(attempts__lte=F("max_attempts"), max_attempts__gte=1),
                        name="task_attempts_within_max",
                    ),
                    CheckConstraint(condition=Q(losses__lte=F("attempts")), name="task_losses_within_attempts"),
                    CheckConstraint(
                        condition=Q(
                            initial_backoff_ms__gte=0,
                            max_backoff_ms__gte=F("initial_backoff_ms"),
                            max_backoff_ms__lte=86400000,
                            multiplier__gte=1,
                            multiplier__lte=10,
                        ),
                        name="task_back_off_in_range",
                    ),
                    in_range("task_attempt_timeout_in_range", "attempt_timeout_ms", 100, 86400000, null=True),
                    exactly_when(
                        "task_lease_iff_leased", "lease_until", condition=Q(state__in=["RESERVED", "RUNNING"])
                    ),
                    exactly_when(
                        "task_attempt_id_iff_leased", "attempt_id", condition=Q(state__in=["RESERVED", "RUNNING"])
                    ),
                    exactly_when(
                        "task_session_iff_leased", "session_id", condition=Q(state__in=["RESERVED", "RUNNING"])
                    ),
                    exactly_when("task_started_at_iff_running", "started_at", condition=Q(state="RUNNING")),
                    exactly_when(
                        "task_finished_at_iff_ended",
                        "finished_at",
                        condition=Q(state__in=["CANCELED", "EXPIRED", "FAILED", "SUCCEEDED"]),
                    ),
                    exactly_when("task_visible_at_iff_yielded", "visible_at", condition=Q(lane=3, state="READY")),
                    CheckConstraint(condition=Q(lane=0) | Q(state="READY"), name="task_lane_only_when_ready"),
                    CheckConstraint(
                        condition=Q(lane__in=[0, 3]) | Q(resource__isnull=False), name="task_keyed_lane_needs_resource"
                    ),
                    only_when(
                        "task_ready_with_resource_is_not_open",
                        "resource",
                        condition=~Q(state="READY") | Q(lane__in=[1, 2, 3]),
                    ),
                    only_when(
                        "task_cancel_requested_only_once_started",
                        "cancel_requested_at",
                        condition=Q(state="RUNNING")
                        | Q(state="UNKNOWN")
                        | Q(state__in=["CANCELED", "EXPIRED", "FAILED", "SUCCEEDED"]),
                    ),
                    only_when("task_result_only_when_succeeded", "result", condition=Q(state="SUCCEEDED")),
                    exactly_when("task_error_code_iff_error", "error_code", condition=Q(error__isnull=False)),
                    CheckConstraint(
                        condition=~Q(state="FAILED") | Q(error__isnull=False), name="task_failed_has_error"
                    ),
                    only_when(
                        "task_replayed_only_from_an_unsuccessful_end",
                        "replayed_as",
                        condition=Q(state__in=["FAILED", "EXPIRED", "CANCELED"]),
                    ),
                    only_when("task_dismissed_only_when_failed", "dismissed_at", condition=Q(state="FAILED")),
                ],
            },
        ),
        migrations.CreateModel(
            name="Attempt",
            fields=[
                (
                    "attempt_id",
                    IdField(db_comment="32 hex digits; the reservation's id", primary_key=True, serialize=False),
                ),
                ("number", IntegerField(db_comment="1 for the first start of the task")),
                ("fencing_token", BigIntegerField(db_comment="the token it holds or held")),
                ("session_id", IdField(db_comment="worker session that started it")),
                ("worker_name", ExactTextField(db_comment="as announced by the worker", max_length=128)),
                ("node_id", ExactTextField(db_comment="Orbit node that granted the start", max_length=64)),
                ("state", AsciiField(db_comment="RUNNING until reported or lost", max_length=9)),
                ("started_at", InstantField(db_comment="microseconds since the epoch, UTC")),
                ("finished_at", InstantField(db_comment="report or loss", null=True)),
                ("progress_percent", SmallIntegerField(db_comment="last reported progress, 0..100", null=True)),
                ("progress_message", CharField(db_comment="last reported progress", max_length=1000, null=True)),
                (
                    "report_digest",
                    DigestField(
                        db_comment="SHA-256 of the accepted report, to know a repeat", max_length=32, null=True
                    ),
                ),
                ("result", LongTextField(db_comment="reported result, where the task did not keep it", null=True)),
                ("error", LongTextField(db_comment="reported error", null=True)),
                (
                    "late_report",
                    LongTextField(
                        db_comment="a report that came too late: kept as evidence, changes nothing", null=True
                    ),
                ),
                ("late_report_at", InstantField(db_comment="when the late report came", null=True)),
                ("task", Reference(db_comment="of what", related_name="starts", to="tasks_app.task")),
            ],
            options={
                "db_table": "orbit_attempt",
                "constraints": [
                    UniqueConstraint(fields=("task", "number"), name="attempt_number_unique"),
                    is_member("attempt_state_known", "state", ["RUNNING", "SUCCEEDED", "FAILED", "CANCELED", "LOST"]),
                    at_least("attempt_number_positive", "number", 1),
                    at_least("attempt_fencing_token_positive", "fencing_token", 1),
                    CheckConstraint(
                        condition=(Q(finished_at__isnull=False) & ~Q(state="RUNNING"))
                        | (~Q(finished_at__isnull=False) & Q(state="RUNNING")),
                        name="attempt_finished_at_iff_over",
                    ),
                    in_range("attempt_progress_in_range", "progress_percent", 0, 100, null=True),
                    exactly_when(
                        "attempt_late_report_has_time", "late_report_at", condition=Q(late_report__isnull=False)
                    ),
                ],
            },
        ),
        migrations.CreateModel(
            name="OperatorTenant",
            fields=[
                ("id", BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("user_id", IntegerField(db_comment="of Django's users")),
                ("application", Reference(db_comment="what they may see", to="tasks_app.application")),
            ],
            options={
                "db_table": "orbit_operator_tenant",
                "constraints": [UniqueConstraint(fields=("user_id", "application"), name="operator_tenant_unique")],
            },
        ),
        migrations.AddConstraint(
            model_name="namespace",
            constraint=UniqueConstraint(fields=("application", "name"), name="namespace_name_unique"),
        ),
        migrations.AddConstraint(
            model_name="namespace", constraint=is_member("namespace_policy_known", "policy", ["AGED", "STRICT"])
        ),
        migrations.AddConstraint(
            model_name="namespace",
            constraint=CheckConstraint(
                condition=Q(default_priority=0, policy="AGED")
                | Q(default_priority__gte=-9, default_priority__lte=9, policy="STRICT"),
                name="namespace_default_priority_fits_policy",
            ),
        ),
        migrations.AddConstraint(
            model_name="namespace", constraint=in_range("namespace_resource_limit_in_range", "resource_limit", 1, 10000)
        ),
        migrations.AddConstraint(
            model_name="namespace",
            constraint=at_least("namespace_weekly_limit_not_negative", "weekly_limit", 0, null=True),
        ),
    ]
