"""Models of Orbit's servers, and of two single rows that they share."""

from django.db import models

from tasks_app.fields import AsciiField, ExactTextField, IdField, InstantField, LongTextField
from tasks_app.models.constraints import is_member


class NodeState(models.TextChoices):
    STARTING = "STARTING", "Starting"
    SERVING = "SERVING", "Serving"
    DRAINING = "DRAINING", "Draining"
    STOPPED = "STOPPED", "Stopped"


class Node(models.Model):
    """An Orbit server, by name. Each start of its process is a new incarnation, which inherits nothing."""

    node_id = ExactTextField(primary_key=True, max_length=64, db_comment="ORBIT_NODE_ID")
    incarnation = IdField(db_comment="a new ID for each start of the process")
    state = AsciiField(max_length=8, choices=NodeState.choices, db_comment="the state of the current process")
    roles = AsciiField(max_length=128, db_comment="space-separated roles")
    version = AsciiField(max_length=32, db_comment="Orbit version")
    connections = models.IntegerField(default=0, db_comment="worker connections at the last heartbeat")
    started_at = InstantField(db_comment="microseconds since the epoch, UTC")
    heartbeat_at = InstantField(db_comment="time of the last heartbeat, by the database's clock")

    class Meta:
        db_table = "orbit_node"
        constraints = [is_member("node_state_known", "state", NodeState.values)]

    def __str__(self) -> str:
        return self.node_id


class Observation(models.Model):
    """One row: the latest snapshot of system-wide metrics, which every node serves at `/metrics`."""

    observation_id = models.SmallIntegerField(primary_key=True, db_comment="always 1")
    due_at = InstantField(db_comment="earliest time for the next snapshot; advances when one is begun or stored")
    data = LongTextField(null=True, db_comment="the snapshot as JSON: names and numbers, no payloads")

    class Meta:
        db_table = "orbit_observation"
        default_permissions = ()

    def __str__(self) -> str:
        return "latest metrics snapshot"


class DatabaseIdentity(models.Model):
    """One row: the id by which a Django project recognizes this database, wherever it is moved."""

    identity_id = models.SmallIntegerField(primary_key=True, db_comment="always 1")
    database_id = IdField(db_comment="random; chosen by the first node that a project runs")
    fingerprint = LongTextField(null=True, db_comment="JSON: where nodes have used the database, to detect a clone")
    recovering_since = InstantField(null=True, db_comment="start of an unfinished orbit_recover; nodes wait for it")
    recovered_at = InstantField(null=True, db_comment="start of the last orbit_recover that finished")

    class Meta:
        db_table = "orbit_database_identity"
        default_permissions = ()

    def __str__(self) -> str:
        return self.database_id
