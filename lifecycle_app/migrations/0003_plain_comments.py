"""Rewords column comments. It copies no table and blocks no writes."""

from django.db import migrations

from tasks_app.databases.column_comments import AlterColumnComments

COMMENTS = {
    "storagenode": {
        "namespace": "the namespace that it belongs to",
        "credential": "the credential that it last authenticated with",
        "protocol": "the protocol negotiated on its last connection",
        "last_seen_at": "time of its last frame, report or heartbeat",
        "disconnected_at": "when Orbit noticed the end of its last connection",
    },
    "lifecycletask": {
        "namespace": "the namespace that it belongs to",
        "gid": "positive integer that identifies the download",
        "name": "printable name, for users and storage nodes",
        "requester": "who requested the download",
        "status": "the status that users see",
        "storage_node": "the storage node that it is assigned to; set once",
        "delivery": "whether a command must be sent to the storage node",
        "sent_connection_id": "the connection on which the command was last sent",
        "sent_at": "when the command was last sent",
    },
    "operationintent": {
        "namespace": "the namespace that it belongs to",
        "delete_operation_id": "ID of the deletion, which its retries reuse",
        "task": "the visible row; NULL once the intent is DELETED",
        "legacy": "if true, reports without an operation ID apply to it",
        "quantity": "the usage to charge once the submission is certain",
        "owner_node_id": "the Orbit node that makes the single upstream call",
        "owner_incarnation": "that node's incarnation; no other process knows the outcome",
        "evidence": "JSON list of facts that help an operator to reconcile; no secrets",
        "tombstone": "JSON: the previous generation, kept until this one is certain",
        "created_at": "when this generation began, in microseconds since the epoch",
        "submitted_at": "when the submission became certain",
    },
    "usageentry": {
        "operation_id": "the generation; unique, so that nothing is charged twice",
        "namespace": "the namespace that it belongs to",
        "gid": "the gid that was submitted",
        "requester": "the requester who is charged",
        "quantity": "the size that the upstream reported, or 1 if it gave none",
    },
    "weeklyusage": {
        "usage_id": "surrogate key",
        "namespace": "the namespace that it belongs to",
        "requester": "the requester who is charged",
    },
    "favorite": {
        "favorite_id": "surrogate key",
        "namespace": "the namespace that it belongs to",
        "gid": "the gid that is marked as a favourite",
        "requester": "the requester who marked it",
    },
    "reportreceipt": {
        "receipt_id": "time-ordered, so that pruning can scan the primary key",
        "storage_node": "the storage node that sent the report",
        "report_id": "the ID that the storage node gave the report",
        "result": "the result sent in the first acknowledgement",
    },
    "notification": {
        "notification_id": "32 hex digits, time-ordered; also sent to the receiver",
        "namespace": "the namespace that it belongs to",
        "gid": "the gid that it reports on",
        "operation_id": "the generation that it reports on",
        "status": "the status that it reports",
        "attempts": "number of delivery attempts",
        "next_attempt_at": "time of the next delivery attempt; NULL: delivered",
        "delivered_at": "when the receiver acknowledged it",
        "position": "position in the namespace's feed, assigned after the commit",
    },
    "recoveryrun": {
        "incarnation": "the incarnation of the node that ran it",
        "error": "why it failed; NULL: it succeeded",
    },
}


class Migration(migrations.Migration):
    dependencies = [("lifecycle_app", "0002_notification_position")]

    operations = [AlterColumnComments(COMMENTS)]
