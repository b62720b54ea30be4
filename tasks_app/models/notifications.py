"""Models of the webhooks that report outcomes, and of the alerts that were sent."""

from django.db import models

from tasks_app.fields import AsciiField, ExactTextField, IdField, InstantField, LongTextField, Reference
from tasks_app.limits import WEBHOOK_NAME_LENGTH_MAX, WEBHOOK_URL_LENGTH_MAX
from tasks_app.models.constraints import at_least, exactly_when
from tasks_app.models.tenancy import Namespace


class Webhook(models.Model):
    """A URL, the events that it subscribes to, and its position in the event feed."""

    webhook_id = IdField(primary_key=True, db_comment="32 hex digits")
    namespace = Reference(Namespace, db_comment="the namespace whose tasks it reports", db_index=True)
    name = ExactTextField(max_length=WEBHOOK_NAME_LENGTH_MAX, db_comment="display name")
    url = AsciiField(max_length=WEBHOOK_URL_LENGTH_MAX, db_comment="an HTTP or HTTPS URL, which may contain a secret")
    states = AsciiField(max_length=64, db_comment="the task states that it reports, separated by spaces")
    queue_ids = LongTextField(default="", db_comment="queue IDs separated by spaces; empty: every queue")
    secret = AsciiField(max_length=64, db_comment="the key that signs each delivery")
    old_secret = AsciiField(
        max_length=64, null=True, db_comment="the previous key, which also signs until old_secret_until"
    )
    old_secret_until = InstantField(null=True, db_comment="when the previous key stops being used")
    since = InstantField(db_comment="events before this time are not sent")
    position = models.BigIntegerField(db_comment="position in the event feed up to which delivery is complete")
    next_at = InstantField(db_comment="when to check it next; a delivering node keeps this in the future")
    failures = models.IntegerField(default=0, db_comment="number of failed deliveries since the last success")
    failing_since = InstantField(null=True, db_comment="when the first of those failures happened")
    paused_at = InstantField(null=True, db_comment="when it was paused; nothing is sent until it is resumed")
    recent = LongTextField(default="[]", db_comment="JSON: the last deliveries, newest first")
    changed_at = InstantField(db_comment="when an operator last changed it, to detect conflicting edits")

    class Meta:
        db_table = "orbit_webhook"
        permissions = [("manage_webhooks", "Can make, change, test and remove webhooks")]
        constraints = [at_least("webhook_failures_not_negative", "failures", 0)]

    def __str__(self) -> str:
        return self.name


class AlertChannel(models.Model):
    """Tracks one kind of alert for a namespace and destination. Rows are reused, so the table needs no pruning."""

    channel_id = IdField(primary_key=True, db_comment="digest of the namespace, kind and destination")
    namespace_id = IdField(db_comment="the namespace that it belongs to")
    kind = AsciiField(max_length=16, db_comment="what the alerts are about")
    next_at = InstantField(db_comment="earliest time for the next alert; changes with every write")
    refilled_at = InstantField(db_comment="when the rate limit allows a full burst again")
    sent = LongTextField(db_comment="JSON object: for each problem, its newest reported item and the alert's time")
    claim_id = IdField(null=True, db_comment="ID of the alert that is being sent")
    claimed = LongTextField(null=True, db_comment="the new value of sent, applied once that alert is confirmed")

    class Meta:
        db_table = "orbit_alert_channel"
        default_permissions = ()
        constraints = [exactly_when("alert_claimed_iff_claim", "claimed", condition=models.Q(claim_id__isnull=False))]

    def __str__(self) -> str:
        return self.channel_id
