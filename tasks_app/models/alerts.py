"""The model that remembers which alerts were sent."""

from django.db import models

from tasks_app.fields import AsciiField, IdField, InstantField, LongTextField
from tasks_app.models.constraints import exactly_when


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
