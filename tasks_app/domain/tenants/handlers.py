"""Pauses and resumes every version of a handler, in all queues of its namespace.

The caller must have checked the right to do so. The principal only supplies the namespace.
"""

from django.db.models import QuerySet

from tasks_app.databases.transactions import Tx, run_idempotent_transaction, run_insert_transaction, run_transaction
from tasks_app.domain import audit
from tasks_app.domain.audit import Actor
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.errors import first_or_not_found, require_length
from tasks_app.instants import to_datetime
from tasks_app.limits import REASON_LENGTH_MAX
from tasks_app.models import AuditEntry, Handler, HandlerPause
from tasks_app.runtime.hints import Hint, HintKind, publish


def pause(principal: Principal, name: str, *, reason: str, actor: Actor) -> None:
    """Pausing again records the new reason, which replaces the old one."""
    require_length("reason", reason, 1, REASON_LENGTH_MAX)
    handler = _first_version(principal, name)

    def run(tx: Tx) -> None:
        if _pauses(handler).select_for_update().first() is None:
            HandlerPause.objects.create(
                namespace_id=handler.namespace_id, handler=name, reason=reason, paused_at=to_datetime(tx.now_us)
            )
        elif audit.is_repeat(history(handler, "handler.pause"), actor, reason):
            return
        else:
            _pauses(handler).update(reason=reason)
        _audit(tx, actor, "handler.pause", handler, reason)

    # `run` is repeated after a concurrent pause, or after a commit that got no reply. It then finds the existing row.
    run_insert_transaction(run, unique="handler_pause_unique", on_unknown=lambda: run_transaction(run))


def resume(principal: Principal, name: str, *, actor: Actor) -> None:
    """Ends the pause. This server claims the tasks at once, and others when they next scan for work."""
    handler = _first_version(principal, name)

    def run(tx: Tx) -> None:
        deleted, _by_model = _pauses(handler).delete()
        if deleted:
            _audit(tx, actor, "handler.resume", handler, None)

    run_idempotent_transaction(run)
    publish(Hint(HintKind.LIMITS_CHANGED, namespace_id=handler.namespace_id))


def pause_of(handler: Handler) -> HandlerPause | None:
    return _pauses(handler).first()


def history(handler: Handler, action: str) -> QuerySet[AuditEntry]:
    """Returns the audit entries of all versions with this action, newest first."""
    versions = Handler.objects.filter(namespace_id=handler.namespace_id, handler=handler.handler)
    return audit.history(str(versions.earliest("pk").pk), action)


def _pauses(handler: Handler) -> QuerySet[HandlerPause]:
    return HandlerPause.objects.filter(namespace_id=handler.namespace_id, handler=handler.handler)


def _first_version(principal: Principal, name: str) -> Handler:
    """The row that stands for all versions in the audit log."""
    versions = Handler.objects.filter(namespace_id=principal.namespace_id, handler=name).order_by("pk")
    return first_or_not_found(versions, "no such handler")


def _audit(tx: Tx, actor: Actor, action: str, handler: Handler, reason: str | None) -> None:
    data = {"handler": handler.handler}
    audit.write(
        tx, actor, action, "handler", str(handler.pk), namespace_id=handler.namespace_id, reason=reason, data=data
    )
