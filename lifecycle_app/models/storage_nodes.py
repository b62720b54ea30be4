"""The model of storage nodes."""

from django.db import models

from lifecycle_app import limits
from lifecycle_app.states import StorageProtocol
from tasks_app.fields import AsciiField, ExactTextField, IdField, InstantField, Reference
from tasks_app.models import Credential, Namespace
from tasks_app.models.constraints import is_member


class StorageNode(models.Model):
    """A storage node, created when it first authenticates. `connection_id` is its current connection."""

    storage_node_id = IdField(primary_key=True, db_comment="32 hex digits, time-ordered")
    namespace = Reference(Namespace, db_comment="the namespace that it belongs to")
    name = ExactTextField(
        max_length=limits.STORAGE_NODE_NAME_LENGTH_MAX, db_comment="printable, unique in the namespace"
    )
    credential = Reference(Credential, db_comment="the credential that it last authenticated with")
    protocol = AsciiField(
        max_length=11, choices=StorageProtocol.choices, db_comment="the protocol negotiated on its last connection"
    )
    connection_id = IdField(null=True, db_comment="its newest connection; NULL: not connected")
    orbit_node_id = ExactTextField(max_length=64, db_comment="Orbit node that holds, or held, the connection")
    orbit_incarnation = IdField(db_comment="incarnation of that node")
    connected_at = InstantField(db_comment="when its newest connection was authenticated")
    last_seen_at = InstantField(db_comment="time of its last frame, report or heartbeat")
    disconnected_at = InstantField(null=True, db_comment="when Orbit noticed the end of its last connection")
    created_at = InstantField(db_comment="microseconds since the epoch, UTC")

    class Meta:
        db_table = "orbit_storage_node"
        constraints = [
            models.UniqueConstraint(fields=["namespace", "name"], name="storage_node_name_unique"),
            is_member("storage_node_protocol_known", "protocol", StorageProtocol.values),
        ]
        indexes = [models.Index(fields=["orbit_node_id", "connection_id"], name="storage_node_of_orbit_node")]

    def __str__(self) -> str:
        return self.name
