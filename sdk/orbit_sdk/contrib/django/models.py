"""Defines Orbit's tables in the project's database.

The outbox stores submissions and commands. The other tables are the workers' bookkeeping. In help texts, *the business*
is the project's code, and `attempts` counts a relay's requests, not runs of the task. To *publish* is to submit a child
task.
"""

from datetime import datetime

from django.db import models

lazy from orbit_sdk.contract.outbox.rows import CANCEL_REFUSED

# Without a settings module mypy cannot infer the types of fields.
type Text = models.Field[str, str]
type OptionalText = models.Field[str | None, str | None]
type Timestamp = models.Field[datetime, datetime]


class OutboxState(models.TextChoices):
    """An entry is PENDING until its outcome is known.

    A REFUSED entry becomes PENDING again if someone resends or cancels it. A cancel is not a state: the entry gets
    `canceled_at`, and is then sent as a tombstone, which Orbit cancels on arrival.
    """

    PENDING = "PENDING", "Pending"
    SENT = "SENT", "Sent"  # Orbit accepted it, and `task_id` is set.
    REFUSED = "REFUSED", "Refused"  # It is not retried automatically. `error_code` says why.


class OutboxEntry(models.Model):
    """One submission. Its key and content never change after the commit, but sensitive arguments are erased."""

    key: Text = models.CharField(max_length=128, help_text="the idempotency key, given by the business")
    # The digest is unique instead of the key, because the database's collation may ignore case.
    key_digest: Text = models.CharField(max_length=64, unique=True, help_text="SHA-256 of the key, hex")
    request: Text = models.TextField(help_text="the task as JSON, every digit as given; the queue by name or id")
    state: Text = models.CharField(
        max_length=8, choices=OutboxState.choices, default=OutboxState.PENDING, help_text="PENDING, SENT or REFUSED"
    )
    attempts: models.PositiveIntegerField[int, int] = models.PositiveIntegerField(
        default=0, help_text="requests that had this entry and did not end it"
    )
    next_attempt_at: Timestamp = models.DateTimeField(help_text="not sent before")
    task_id: Text = models.CharField(max_length=32, blank=True, default="", help_text="of the accepted task")
    error_code: Text = models.CharField(max_length=64, blank=True, default="", help_text="the last refusal")
    error_message: Text = models.TextField(blank=True, default="", help_text="the last refusal, for people")
    created_at: Timestamp = models.DateTimeField(help_text="when the business wrote it")
    updated_at: Timestamp = models.DateTimeField(help_text="the last change of state or attempt")
    priority: models.SmallIntegerField[int, int] = models.SmallIntegerField(
        default=0, db_default=0, help_text="higher priorities are sent first"
    )
    destination: Text = models.CharField(
        max_length=100, blank=True, default="", db_default="", help_text="the alias in TASKS; empty for the main one"
    )
    fairness_hash: models.BigIntegerField[int, int] = models.BigIntegerField(
        default=0, db_default=0, help_text="a hash of the queue and the fairness key"
    )
    burst: OptionalText = models.CharField(
        max_length=32, null=True, blank=True, help_text="a digest of the queue, the handler and the debounce key"
    )
    # Only releases before 2.0 replace a call in the outbox. Such an entry is REFUSED, and is deleted after 30 days.
    superseded_by: OptionalText = models.CharField(
        max_length=32, null=True, blank=True, help_text="the reference of the entry that replaced this unsent one"
    )
    traceparent: OptionalText = models.CharField(
        max_length=55, null=True, blank=True, help_text="the W3C trace context in which it was written"
    )
    is_refusal_reported: models.BooleanField[bool | None, bool | None] = models.BooleanField(
        null=True, blank=True, help_text="true if on_failure was enqueued and nobody has resent it since"
    )
    canceled_at: models.Field[datetime | None, datetime | None] = models.DateTimeField(
        null=True, blank=True, help_text="when it was canceled, if it was unsent then"
    )
    # A bulk insert assigns IDs in lock order, not in the order of the calls. Of debounced calls the last one must run,
    # so this column records their order. NULL means that the ID gives the order.
    position: models.BigIntegerField[int | None, int | None] = models.BigIntegerField(
        null=True, blank=True, help_text="its order among calls; NULL for the ID"
    )

    objects: models.Manager[OutboxEntry] = models.Manager()

    class Meta:
        verbose_name_plural = "outbox entries"
        permissions = [
            ("view_orbit", "Can use Orbit's admin site as a viewer"),
            ("operate_orbit", "Can use Orbit's admin site as an operator"),
            ("administer_orbit", "Can use Orbit's admin site as an admin"),
        ]
        # PostgreSQL has smaller forms of these, and of the unique index (docs/internals/decisions/indexes.md).
        indexes = [
            models.Index(fields=["state", "next_attempt_at", "id"], name="orbit_outbox_due"),
            models.Index(
                fields=["state", "destination", "-priority", "next_attempt_at", "id"], name="orbit_outbox_urgent"
            ),
            models.Index(
                fields=["state", "destination", "fairness_hash", "next_attempt_at", "id"], name="orbit_outbox_by_key"
            ),
            models.Index(fields=["burst", "destination", "state", "id"], name="orbit_outbox_burst"),
        ]
        constraints = [
            models.CheckConstraint(
                name="orbit_outbox_task_id_iff_sent",
                condition=(models.Q(state=OutboxState.SENT) & ~models.Q(task_id=""))
                | (~models.Q(state=OutboxState.SENT) & models.Q(task_id="")),
            ),
            models.CheckConstraint(
                name="orbit_outbox_state_is_known", condition=models.Q(state__in=list(OutboxState.values))
            ),
        ]

    def __str__(self) -> str:
        return f"{self.key} ({self.state})"

    @property
    def has_ended_canceled(self) -> bool:
        """Whether it was canceled or superseded, and Orbit has no task for it and will get none."""
        # CANCEL_REFUSED means that Orbit did not permit the tombstone, so it may have the task from another relay.
        was_canceled = self.canceled_at is not None and self.error_code != CANCEL_REFUSED
        return self.state == OutboxState.REFUSED and (was_canceled or self.superseded_by is not None)


class OutboxTag(models.Model):
    """One tag of an entry, so that a call can be found before it has reached Orbit."""

    # A digest is stored instead of the tag, because the database's collation may ignore case.
    digest: Text = models.CharField(max_length=32, help_text="of the tag")
    # Not a foreign key, because a relay may have no grant on this table.
    entry_id: models.BigIntegerField[int, int] = models.BigIntegerField(db_index=True)

    objects: models.Manager[OutboxTag] = models.Manager()

    class Meta:
        indexes = [models.Index(fields=["digest", "entry_id"], name="orbit_outbox_by_tag")]


class OutboxPlace(models.Model):
    """Lists an unsent entry under its sequence. Relays send a sequence's entries in the order of their IDs."""

    id: models.BigIntegerField[int, int] = models.BigIntegerField(primary_key=True, help_text="of the entry")
    digest: Text = models.CharField(max_length=32, help_text="of the destination and the sequence key")

    objects: models.Manager[OutboxPlace] = models.Manager()

    class Meta:
        indexes = [models.Index(fields=["digest", "id"], name="orbit_outbox_by_sequence")]


class OutboxCommand(models.Model):
    """Something that a relay still has to do, or that Orbit refused. The row is deleted when it is done."""

    class Action(models.TextChoices):
        CANCEL = "CANCEL", "Cancel"
        SIGNAL = "SIGNAL", "Signal"
        SCHEDULE = "SCHEDULE", "Schedule"  # sets or deletes one
        ERASE = "ERASE", "Erase"  # the arguments of a sensitive entry

    class State(models.TextChoices):
        PENDING = "PENDING", "Pending"
        REFUSED = "REFUSED", "Refused"
        DEFERRED = "DEFERRED", "Deferred"  # An erasure waits for its task's end.

    # The task's reference, which is also the ID of Django's result. For SCHEDULE, it is derived from the plan's name.
    reference: Text = models.CharField(max_length=32, db_index=True, help_text="the ID of the result")
    # Not a foreign key, because a command can outlive its entry.
    entry_id: models.BigIntegerField[int | None, int | None] = models.BigIntegerField(
        null=True, help_text="the task's outbox entry, if it had one"
    )
    destination: Text = models.CharField(
        max_length=100, blank=True, default="", help_text="the alias in TASKS; empty for the main one"
    )
    action: Text = models.CharField(max_length=8, choices=Action.choices)
    name: Text = models.CharField(max_length=128, blank=True, default="", help_text="the name of the signal")
    payload: Text = models.TextField(help_text="the signal's payload or the reason for the cancel, as JSON")
    state: Text = models.CharField(max_length=8, choices=State.choices, default=State.PENDING)
    attempts: models.PositiveIntegerField[int, int] = models.PositiveIntegerField(
        default=0, help_text="failed attempts to deliver it"
    )
    next_attempt_at: Timestamp = models.DateTimeField(help_text="not sent before")
    error_code: Text = models.CharField(max_length=64, blank=True, default="", help_text="the last refusal")
    error_message: Text = models.TextField(blank=True, default="", help_text="the last refusal, for people")
    created_at: Timestamp = models.DateTimeField(help_text="when it was requested")
    # Unrelated to the state DEFERRED. Orbit has asked for this cancel to be sent after the others of its transaction,
    # because ending its task could start a task that is about to be canceled too.
    is_deferred: models.BooleanField[bool, bool] = models.BooleanField(
        default=False, db_default=False, help_text="it follows the rest of its transaction"
    )

    objects: models.Manager[OutboxCommand] = models.Manager()

    class Meta:
        indexes = [
            models.Index(
                fields=["state", "destination", "next_attempt_at", "is_deferred", "id"], name="orbit_command_due"
            )
        ]
        constraints = [
            models.CheckConstraint(
                name="orbit_command_state_of_action",
                condition=models.Q(state__in=["PENDING", "REFUSED"], action__in=["CANCEL", "SIGNAL", "SCHEDULE"])
                | models.Q(state="DEFERRED", action="ERASE"),
            )
        ]

    def __str__(self) -> str:
        return f"{self.action} {self.reference} ({self.state})"


class OutboxIdentity(models.Model):
    """A single row, which tells this outbox from that of another database with the same name."""

    id: models.Field[int, int] = models.SmallIntegerField(primary_key=True, help_text="always 1")
    random_id: Text = models.CharField(max_length=32, help_text="stored by the first relay")

    objects: models.Manager[OutboxIdentity] = models.Manager()


class FeedPosition(models.Model):
    """The time from which a task's refused and canceled entries cause `on_failure` (`worker/failures.py`)."""

    # There is one row for each task function with `on_failure`, and its primary key is a digest of the destination and
    # the handler. `cursor` is an ISO 8601 time. The names are those of the feed cursors that releases before 2.0 kept
    # here.
    cursor: Text = models.TextField()

    objects: models.Manager[FeedPosition] = models.Manager()


class JobLease(models.Model):
    """Records which process runs a job that the instances of `manage.py orbit` share (see `leases`)."""

    job: Text = models.CharField(max_length=150, primary_key=True)
    holder: Text = models.CharField(max_length=300, help_text="HOSTNAME:PID:TOKEN; empty after a release")
    renewed_at: Timestamp = models.DateTimeField(help_text="by the database's clock")
    # A standby is an instance that waits to take over the job.
    wanted_at: models.Field[datetime | None, datetime | None] = models.DateTimeField(
        null=True, help_text="when a standby last announced itself"
    )

    objects: models.Manager[JobLease] = models.Manager()


class CompletionRecord(models.Model):
    """The result of an atomic task or step, committed together with its writes.

    A row without a `result` means that the work has not committed. If Orbit has been told so about an interrupted
    attempt, `fences` has that attempt's fencing token, which keeps the attempt from committing later. The *origin*
    identifies a task's work across its replays.
    """

    key: Text = models.CharField(max_length=64, primary_key=True, help_text="a digest of the origin and the step")
    origin_time: models.BigIntegerField[int, int] = models.BigIntegerField(
        help_text="when Orbit first accepted the work, in seconds since the epoch"
    )
    queue_id: Text = models.CharField(max_length=32, help_text="of the task")
    handler: Text = models.CharField(max_length=128, help_text="of the task")
    result: OptionalText = models.TextField(null=True, help_text="as JSON; NULL if the work is not committed")
    attempt_id: OptionalText = models.CharField(max_length=32, null=True, help_text="the attempt that committed")
    children: OptionalText = models.TextField(
        null=True, help_text="what the work has published, as JSON, until Orbit has accepted it"
    )
    fences: models.Field[dict[str, int], dict[str, int]] = models.JSONField(
        default=dict, help_text="by task ID, the highest fencing token that must not commit"
    )
    used_at: Timestamp = models.DateTimeField(db_index=True, help_text="when it was last written or found")

    objects: models.Manager[CompletionRecord] = models.Manager()
