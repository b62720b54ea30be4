"""Keeps the tasks of a project's tenants apart.

A tenant's task has the tag `tenant:ID`, which its children, replays and follow-up tasks inherit. Its keys and its other
tags begin with the *prefix* `tenant:ID/`. These formats must never change: during a deploy, two versions of the SDK
must give one call the same keys.
"""

import re
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import AbstractContextManager
from contextvars import ContextVar
from dataclasses import dataclass, replace
from typing import Any
from uuid import UUID

from django import conf
from django.utils.module_loading import import_string

from orbit_sdk.contract.limits import NAME_LENGTH_MAX, TAGS_MAX
from orbit_sdk.encoding.names import reference_of
from orbit_sdk.errors import ConfigError
from orbit_sdk.models import attempt_scope
from orbit_sdk.models.tasks import SubmitTask
from orbit_sdk.tasks.calls import NO_TENANTS
from orbit_sdk.tasks.calls import Scope as Scope
from orbit_sdk.tasks.options import KEY_MEMBERS

# An ID becomes part of idempotency keys, so it has only their characters. A slash would make the prefix ambiguous.
_TAG = re.compile(r"tenant:([!-.0-~]{1,64})")
_ID_RULE = "None, an integer, a UUID, or 1 to 64 printable ASCII characters without spaces or slashes"


@dataclass(frozen=True)
class _WithoutTenant(Scope):
    """The scope of a call that belongs to no tenant, on a backend that has the option CURRENT_TENANT."""

    def tags(self, tags: Collection[str]) -> tuple[str, ...]:
        # A worker would run the task for the tenant in the tag, although its keys have no prefix.
        if (tenant := tenant_in(tags)) is not None:
            raise ConfigError(f"tags cannot name the tenant {tenant!r}: activate that tenant for the call instead")
        return tuple(tags)

    def submission(self, submission: SubmitTask) -> SubmitTask:
        self.tags(submission.tags)  # only to validate
        return submission


@dataclass(frozen=True)
class _FollowUp:
    """The idempotency key and the tags that Orbit gives a follow-up task. They get no prefix."""

    key: str  # The server recognizes a follow-up task by the form of its idempotency key.
    tags: Collection[str]  # those of its cause


@dataclass(frozen=True)
class _OfTenant(Scope):
    tenant: str
    follow_up: _FollowUp | None = None

    def can_see(self, tags: Iterable[str]) -> bool:
        return tenant_in(tags) == self.tenant

    def name(self, name: str) -> str:
        tag = _tag_of(self.tenant)
        # A name that was read from a task, as in `using(tags=context.tags)`, has the prefix already.
        if name == tag or name.startswith(f"{tag}/"):
            return name
        prefixed = f"{tag}/{name}"
        return prefixed if len(prefixed) <= NAME_LENGTH_MAX else f"{tag}/{reference_of(name)}"

    def idempotency_key(self, key: str | None) -> str | None:
        is_follow_up_key = self.follow_up is not None and key == self.follow_up.key
        return key if key is None or is_follow_up_key else self.name(key)

    def tags(self, tags: Collection[str]) -> tuple[str, ...]:
        inherited = () if self.follow_up is None else self.follow_up.tags
        names = [tag if tag in inherited else self.name(tag) for tag in tags]
        stored = list(dict.fromkeys([_tag_of(self.tenant), *names]))
        if len(stored) > TAGS_MAX:
            # A follow-up task must still be enqueued, so it gives up an inherited tag to make room for the tenant's.
            droppable = [tag for tag in stored[1:] if tag in inherited]
            if not droppable:
                raise ConfigError(f"tags must have at most {TAGS_MAX - 1} different tags beside that of the tenant")
            stored.remove(droppable[-1])
        return tuple(stored)

    def submission(self, submission: SubmitTask) -> SubmitTask:
        changes: dict[str, Any] = {"tags": self.tags(submission.tags)}
        for field in KEY_MEMBERS:
            if (key := getattr(submission, field)) is not None:
                changes[field] = self.name(key)
        debounce = submission.debounce
        if debounce is not None and isinstance(debounce.key, str):
            changes["debounce"] = replace(debounce, key=self.name(debounce.key))
        return replace(submission, **changes)


_follow_up: ContextVar[_FollowUp | None] = ContextVar("orbit_follow_up", default=None)


def current_scope(settings: Mapping[str, Any]) -> Scope:
    function = tenant_function(settings)
    if function is None:
        return NO_TENANTS
    follow_up = _follow_up.get()
    if follow_up is not None:
        tenant = tenant_in(follow_up.tags)
    else:
        tenant = _active_tenant(function) or _default_tenant()
    return _WithoutTenant() if tenant is None else _OfTenant(tenant, follow_up)


def scope_of_child(settings: Mapping[str, Any], parent_tags: Iterable[str]) -> Scope:
    function = tenant_function(settings)
    of_parent = tenant_in(parent_tags)
    if function is None or of_parent is None:
        return current_scope(settings)
    active = _active_tenant(function)  # It is None in a thread that the parent has started.
    if active not in (None, of_parent):  # The child would inherit its parent's tag, and so have two tenants.
        raise ConfigError(f"a task of the tenant {of_parent!r} cannot have a child of {active!r}: use enqueue()")
    return _OfTenant(of_parent)


def tenant_in(tags: Iterable[str]) -> str | None:
    for tag in tags:
        if match := _TAG.fullmatch(tag):
            return match[1]
    return None


def following(key: str, tags: Collection[str]) -> AbstractContextManager[object]:
    """Treat the block's call as a follow-up task with this key. It gets the tenant in `tags`, those of its cause."""
    return _follow_up.set(_FollowUp(key, tags))


def is_following() -> bool:
    return _follow_up.get() is not None


def defaulting_to(tenant: str) -> AbstractContextManager[object]:
    """Give the block's calls this tenant, unless the project has activated one."""
    return attempt_scope.entered(attempt_scope.current()._replace(default_tenant=tenant, is_in_shareable_thread=False))


def _default_tenant() -> str | None:
    scope = attempt_scope.current()
    # The thread may still work for that task, or by now for another tenant's.
    if scope.default_tenant is not None and scope.has_outlived_task:
        problem = f"this thread has outlived the task of the tenant {scope.default_tenant!r} that started it"
        raise ConfigError(f"{problem}: activate a tenant in the thread, or let the task wait for it")
    return scope.default_tenant


def is_configured() -> bool:
    """Whether any backend has CURRENT_TENANT. This is much faster than loading the backends."""
    backends = getattr(conf.settings, "TASKS", None)
    if not isinstance(backends, Mapping):
        return False
    return any(isinstance(one, Mapping) and "CURRENT_TENANT" in one.get("OPTIONS", ()) for one in backends.values())


def active_tenant(settings: Mapping[str, Any]) -> str | None:
    function = tenant_function(settings)
    return None if function is None else _active_tenant(function)


def tenant_function(settings: Mapping[str, Any]) -> Callable[[], object] | None:
    path = settings.get("CURRENT_TENANT")
    if path is None:
        return None
    try:
        function: Callable[[], object] | None = import_string(path) if isinstance(path, str) else None
    except ImportError as error:
        raise ConfigError(f"CURRENT_TENANT: {path!r} cannot be imported: {error}") from error
    if not callable(function):
        raise ConfigError(f"CURRENT_TENANT must be the dotted path of a function, not {path!r}")
    return function


def _active_tenant(function: Callable[[], object]) -> str | None:
    tenant = function()
    if tenant is None:
        return None
    # The text of another object, such as a model instance, need not differ between tenants.
    is_id = isinstance(tenant, str | int | UUID) and not isinstance(tenant, bool)
    if not is_id or not _TAG.fullmatch(_tag_of(str(tenant))):
        raise ConfigError(f"the CURRENT_TENANT function must return {_ID_RULE}, not {tenant!r}")
    return str(tenant)


def _tag_of(tenant: str) -> str:
    return f"tenant:{tenant}"
