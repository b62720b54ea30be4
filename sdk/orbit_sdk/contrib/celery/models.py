"""Models of the state that Celery normally keeps in its broker or in a worker's memory.

The tables are in the outbox's database. Times are seconds since the epoch, so that USE_TZ does not affect them.
"""

import time

from django.apps import apps
from django.db import models, router

# Without a settings module mypy cannot infer the types of fields.
type Text = models.Field[str, str]
type OptionalText = models.Field[str | None, str | None]
type Integer = models.Field[int, int]
type Seconds = models.Field[float, float]
type Flag = models.Field[bool, bool]


class InOutboxDatabase[M: models.Model](models.Manager[M]):
    """Always uses the outbox's database, so that these rows commit together with its entries."""

    def get_queryset(self) -> models.QuerySet[M]:
        return super().get_queryset().using(router.db_for_write(apps.get_model("orbit_outbox", "OutboxEntry")))


class DeliveryState(models.TextChoices):
    """What Celery has been told about a message. `stages.py` divides WAITING and RUNNING further."""

    WAITING = "WAITING"  # The task waits for its first run or for a retry.
    RUNNING = "RUNNING"
    SUCCESS = "SUCCESS"
    FAILURE = "FAILURE"
    REVOKED = "REVOKED"
    IGNORED = "IGNORED"  # It raised `Ignore`, or replaced itself.
    MOVED = "MOVED"  # Its retry went to another queue or broker.


UNFINISHED = (DeliveryState.WAITING, DeliveryState.RUNNING)


class Delivery(models.Model):
    """One Celery message, with its retries and replays.

    The row is written with the message's outbox entry, and is deleted when its task has succeeded or is pruned.
    """

    reference: Text = models.CharField(max_length=32, primary_key=True, help_text="of the outbox entry")
    id_digest: Text = models.CharField(max_length=32, help_text="a digest of Celery's task ID")
    queue: Text = models.CharField(max_length=128)
    state: Text = models.CharField(max_length=7, choices=DeliveryState.choices, default=DeliveryState.WAITING)
    # Only unique, sensitive and oversized calls store it here. The others have it in their task's payload.
    message: OptionalText = models.TextField(null=True, help_text="as JSON, if the task's payload may not hold it")
    retry: OptionalText = models.TextField(null=True, help_text="the message of the latest retry, as JSON")
    outcome: OptionalText = models.TextField(null=True, help_text="what an attempt reports to Orbit, as JSON")
    # A replay leaves these flags set, or a chord would count the task twice, and its chain would be sent twice.
    has_ended: Flag = models.BooleanField(default=False, help_text="its chord has counted it")
    has_succeeded: Flag = models.BooleanField(default=False, help_text="its chain and callbacks were sent")

    task_id: Text = models.CharField(max_length=32, default="", help_text="Orbit's, once it is known")
    attempt: Integer = models.BigIntegerField(default=0, help_text="the latest that began")
    fencing_token: Integer = models.BigIntegerField(default=0, help_text="of that attempt")
    worker: Text = models.CharField(max_length=255, default="", help_text="the name of the worker that runs it")
    pid: Integer = models.IntegerField(default=0, help_text="of the process that runs it")
    starts_at: Seconds = models.FloatField(help_text="when it is due, or when it started")
    # A `Revocation` applies to this delivery unless it was made more than `revocations.KEEP_SECONDS` before this time.
    # The database's default is for rows that were stored without the column.
    origin_at: Seconds = models.FloatField(default=time.time, db_default=0.0, help_text="when its canvas was sent")
    # It is empty for a task without a tenant, and NULL if the sender did not know about tenants.
    tenant: OptionalText = models.CharField(max_length=64, null=True, help_text="by the option CURRENT_TENANT")

    # The synchronizer takes the rows whose `check_at` has passed, and the urgent ones first.
    check_at: Seconds = models.FloatField(help_text="when it is next compared with Orbit's task")
    is_urgent: Flag = models.BooleanField(default=False, help_text="that comparison is likely to find a difference")

    objects: models.Manager[Delivery] = InOutboxDatabase()
    is_repeated = False  # Not stored: True if the current attempt must see its message as redelivered.
    may_be_revoked = True  # Not stored: False if the statement that read this row saw no `Revocation`.

    class Meta:
        default_permissions = ()
        indexes = [
            models.Index(fields=["id_digest"], name="orbit_delivery_celery_id"),
            models.Index(fields=["task_id"], name="orbit_delivery_task"),
            models.Index(fields=["state", "queue"], name="orbit_delivery_state"),
            models.Index(fields=["is_urgent", "check_at"], name="orbit_delivery_due"),
        ]
        constraints = [
            models.CheckConstraint(
                name="orbit_delivery_state_is_known", condition=models.Q(state__in=DeliveryState.values)
            ),
        ]


class Revocation(models.Model):
    """A revoked ID or stamp. It also applies to a message that is sent later, such as the next one of a chain."""

    id_digest: Text = models.CharField(max_length=32, primary_key=True, help_text="a digest of Celery's task ID")
    signal: Integer = models.SmallIntegerField(default=0, help_text="for a running task; 0 lets it finish")
    revoked_at: Seconds = models.FloatField(db_index=True)
    # These two fields are set if a tenant was active. The revocation then spares the tasks of other tenants, and
    # `id_digest` is a digest of both fields.
    tenant: OptionalText = models.CharField(max_length=64, null=True, help_text="that was active at the revoke")
    subject: OptionalText = models.CharField(max_length=32, null=True, help_text="a digest of the ID or stamp")

    objects: models.Manager[Revocation] = InOutboxDatabase()

    class Meta:
        default_permissions = ()
        indexes = [models.Index(fields=["subject"], name="orbit_revocation_subject")]


class ResultOwner(models.Model):
    """The tenant of a result in Celery's backend, with CURRENT_TENANT. See `storage/result_owners.py`."""

    id_digest: Text = models.CharField(max_length=32, primary_key=True, help_text="a digest of Celery's task ID")
    celery_id: Text = models.TextField(help_text="of a task or a saved group")
    tenant: Text = models.CharField(max_length=64, help_text="empty for a task without one")
    check_at: Seconds = models.FloatField(db_index=True, help_text="when its result may have expired")

    objects: models.Manager[ResultOwner] = InOutboxDatabase()

    class Meta:
        default_permissions = ()


class RateLimit(models.Model):
    """When a task with a `rate_limit` may next start. See `worker/rate_limits.py`."""

    name_digest: Text = models.CharField(max_length=32, primary_key=True, help_text="a digest of the task's name")
    next_start: Seconds = models.FloatField(default=0.0)
    # A task that would wait long for `next_start` returns to its queue until `next_turn`. Each such task advances it by
    # the limit's interval, so the tasks come back one by one.
    next_turn: Seconds = models.FloatField(default=0.0, help_text="when the next task that must wait returns")

    objects: models.Manager[RateLimit] = InOutboxDatabase()

    class Meta:
        default_permissions = ()


class Worker(models.Model):
    """A worker that is connected to Orbit. Health checks read this, because a web process may not reach Orbit."""

    name: Text = models.CharField(max_length=255, primary_key=True, help_text="its node name and process ID")
    description: Text = models.TextField(help_text="its queues, tasks and concurrency, as JSON")
    seen_at: Seconds = models.FloatField()

    objects: models.Manager[Worker] = InOutboxDatabase()

    class Meta:
        default_permissions = ()
