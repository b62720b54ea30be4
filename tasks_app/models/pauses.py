"""The model of a paused task function."""

from django.db import models

from tasks_app.fields import ExactTextField, InstantField, Reference
from tasks_app.models.tenancy import Namespace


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
