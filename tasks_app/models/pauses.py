"""The model of a paused task function."""

from django.db import models

from tasks_app.fields import ExactTextField, InstantField, Reference
from tasks_app.models.tenancy import Namespace


class HandlerPause(models.Model):
    """Exists while a handler is paused. It names no version, so that a deployment does not end the pause."""

    pause_ref = models.BigAutoField(primary_key=True, db_comment="has no meaning")
    namespace = Reference(Namespace, db_comment="whose handler")
    handler = ExactTextField(max_length=128, db_comment="as in orbit_handler")
    reason = models.CharField(max_length=1000, db_comment="as given by the operator")
    paused_at = InstantField(db_comment="when it was paused")

    class Meta:
        db_table = "orbit_handler_pause"
        default_permissions = ()
        constraints = [models.UniqueConstraint(fields=["namespace", "handler"], name="handler_pause_unique")]

    def __str__(self) -> str:
        return self.handler
