"""The model of webhooks: URLs that are notified when tasks of a namespace end."""

from django.db import models

from tasks_app.fields import AsciiField, ExactTextField, IdField, InstantField, LongTextField, Reference
from tasks_app.limits import WEBHOOK_NAME_LENGTH_MAX, WEBHOOK_URL_LENGTH_MAX
from tasks_app.models.constraints import at_least
from tasks_app.models.tenancy import Namespace


class Webhook(models.Model):
    """A URL, the events that it subscribes to, and its position in the event feed."""

    webhook_id = IdField(primary_key=True, db_comment="32 hex digits")
    namespace = Reference(Namespace, db_comment="whose tasks it hears of", db_index=True)
    name = ExactTextField(max_length=WEBHOOK_NAME_LENGTH_MAX, db_comment="what people call it")
    url = AsciiField(max_length=WEBHOOK_URL_LENGTH_MAX, db_comment="http or https; may hold a secret of the receiver's")
    states = AsciiField(max_length=64, db_comment="space-separated: the ends that it hears of")
    queue_ids = LongTextField(default="", db_comment="space-separated; empty: every queue")
    secret = AsciiField(max_length=64, db_comment="signs what is sent")
    old_secret = AsciiField(max_length=64, null=True, db_comment="signs as well until old_secret_until")
    old_secret_until = InstantField(null=True, db_comment="the end of the overlap of a rotation")
    since = InstantField(db_comment="what happened earlier is not sent")
    position = models.BigIntegerField(db_comment="place in the namespace's feed up to which everything was answered")
    next_at = InstantField(db_comment="when it is looked at next; a node that delivers keeps it in the future")
    failures = models.IntegerField(default=0, db_comment="tries that failed since the last success")
    failing_since = InstantField(null=True, db_comment="the first of them")
    paused_at = InstantField(null=True, db_comment="nothing is sent since then, until somebody resumes it")
    recent = LongTextField(default="[]", db_comment="JSON: the last deliveries, newest first")
    changed_at = InstantField(db_comment="when an operator last did something to it: guards what the next one saw")

    class Meta:
        db_table = "orbit_webhook"
        permissions = [("manage_webhooks", "Can make, change, test and remove webhooks")]
        constraints = [at_least("webhook_failures_not_negative", "failures", 0)]

    def __str__(self) -> str:
        return self.name
