"""Runs the `on_commit` callbacks of an atomic task or step.

A crash just after the commit would lose them, so a callback that only writes to the outbox runs early. All others run
late, because a rollback would not undo their effects. To keep the order of the effects, an early callback's rows are
postponed until the late callbacks before it have run. A `Published` callback never runs: it only carries a child task.

`calls_in` finds out what a callback such as `lambda: send_mail.enqueue(order.id)` calls, without running it. A lambda
has no reliable source, so its bytecode is followed on a model of the interpreter's stack. An instruction that is not
listed here, such as a branch, makes the answer unknown, and the callback then runs late.
"""

import builtins
import dis
import inspect
from collections import ChainMap
from collections.abc import Callable, Mapping
from contextlib import nullcontext, suppress
from datetime import timedelta
from functools import partial, singledispatch
from types import FunctionType, LazyImportType, MethodType, ModuleType
from typing import Any, NamedTuple

from django.db import Error as DatabaseError
from django.db import connections, router
from django.db.backends.base.base import BaseDatabaseWrapper
from django.tasks import Task
from django.utils import timezone

from orbit_sdk.app.canvas import Flow
from orbit_sdk.app.handles import TaskHandle
from orbit_sdk.app.tasks import AppTask
from orbit_sdk.contrib.django.defining import tenant_activation
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.sharing.destinations import orbit_backends
from orbit_sdk.contrib.django.worker.atomic.children import Published
from orbit_sdk.contrib.django.worker.atomic.escapes import writes_to_outbox
from orbit_sdk.contrib.django.worker.atomic.postponed_rows import PostponedRows
from orbit_sdk.tasks.controls import Controls
from orbit_sdk.worker.internals.django import commit_hooks, runs_commit_hooks, take_commit_hooks
from orbit_sdk.worker.workflows.caller import Caller

Callback = Callable[[], object]

_OUTBOX_METHODS = ("enqueue", "enqueue_many", "delay", "apply_async", "cancel", "signal")
_WITHOUT_EFFECT = (str, int, float, list, dict, len, timedelta, timezone.now)
# Orbit's own callbacks, such as the relay's wake-up, run late. The rows of early callbacks do not wait for them.
_OWN_MODULES = ("orbit_sdk.contrib.django.outbox.wakeups", "orbit_sdk.contrib.celery.outgoing.transactions")
_RAISED = "an on_commit callback raised %s"
_CAN_BE_LOST = (
    "the on_commit callback %s wrote to the outbox after the commit, so a crash could have lost that call. "
    "Make the call in the atomic function itself, or use context.publish()"
)

UNKNOWN = object()  # a value that only running the function would give
_NULL = object()  # the NULL that the interpreter pushes next to a callee
# Names of instructions. Those in _LOADS and _COMPUTING are prefixes.
_LOADS = ("LOAD_GLOBAL", "LOAD_DEREF", "LOAD_FAST")
_CALLS = ("CALL", "CALL_KW", "CALL_FUNCTION_EX")
_CONSTANTS = ("LOAD_CONST", "LOAD_COMMON_CONSTANT", "LOAD_SMALL_INT")
_COMPUTING = (*_CONSTANTS, "BUILD_", "BINARY_", "FORMAT_", "CONVERT_", "LIST_", "DICT_", "CALL_INTR")
_WITHOUT_VALUE = ("RESUME", "NOP", "EXTENDED_ARG", "COPY_FREE_VARS", "POP_TOP")


class Callbacks:
    """Takes over the callbacks that are registered on the connection from now on.

    Django would drop them if the reply to the commit is lost, and would raise their errors as if the commit had failed.
    """

    def __init__(self, ctx: Caller, connection: BaseDatabaseWrapper) -> None:
        self._ctx = ctx
        self._connection = connection
        self._start = len(commit_hooks(connection))  # Earlier callbacks are the caller's.
        self._after_commit: list[Callback] = []
        self._postponed = PostponedRows(ctx, connection.alias)
        self.published: list[Published] = []

    def before_commit(self) -> None:
        """Run the early callbacks, including any that they register."""
        connection = self._connection
        follows_late_callback = False
        while not connection.needs_rollback:
            callbacks = take_commit_hooks(connection, self._start)
            if not callbacks:
                break
            has_outbox = connection.alias == router.db_for_write(OutboxEntry)
            for callback in callbacks:
                if isinstance(callback, Published):
                    self.published.append(callback)
                    continue
                can_run_early = has_outbox and _only_uses_outbox(callback)
                if not can_run_early:
                    self._after_commit.append(partial(self._call_late, callback))
                    if not follows_late_callback and not _is_orbits_bookkeeping(callback):
                        follows_late_callback = True
                # A TestCase runs no commit hooks, so postponed rows might never be released there.
                elif follows_late_callback and runs_commit_hooks(connection):
                    self._postponed.add(partial(self._call_early, callback))
                    self._after_commit.append(self._postponed.release_next)
                else:
                    self._call_early(callback)

    def after_commit(self) -> None:
        for callback in self._after_commit:
            if self._connection.in_atomic_block:  # A test, or a caller of the ImmediateBackend, has yet to commit.
                self._connection.on_commit(callback)
            else:
                callback()

    def _call_early(self, callback: Callback) -> None:
        """Run a callback inside the transaction. As after a commit, the callback's error does not fail the work."""
        try:
            self._call(callback)
        except DatabaseError:  # The transaction is broken, and a retry can succeed.
            raise
        except Exception as error:
            self._ctx.log.error(_RAISED, type(error).__name__, exc_info=error)

    def _call_late(self, callback: Callback) -> None:
        """Run a callback after the commit. Log its error, and warn if it has written to the outbox."""
        has_written = False

        def watch(execute: Callable[..., object], sql: object, *others: object) -> object:
            nonlocal has_written
            has_written = has_written or writes_to_outbox(str(sql))
            return execute(sql, *others)

        try:
            with self._postponed.renewed(), connections[router.db_for_write(OutboxEntry)].execute_wrapper(watch):
                self._call(callback)
        except BaseException as error:  # Not even SystemExit or Unknown changes the fact that the work is committed.
            self._ctx.log.error(_RAISED, type(error).__name__, exc_info=error)
        if has_written:
            function = _without_arguments(callback)
            self._ctx.log.warning(_CAN_BE_LOST, getattr(function, "__qualname__", type(function).__name__))

    def _call(self, callback: Callback) -> None:
        # The task's middleware has ended by now, so its tenant is activated again.
        with nullcontext() if _is_orbits_bookkeeping(callback) else tenant_activation.of_attempt():
            callback()


@singledispatch
def sends_through_outbox(task: Any) -> bool:
    """Whether the task's `delay()` writes to the outbox. Another task library registers its classes here."""
    return False


def _is_orbits_bookkeeping(callback: Callback) -> bool:
    return getattr(callback, "__module__", None) in _OWN_MODULES


def _only_uses_outbox(callback: Callback) -> bool:
    """Whether the callback certainly only writes to the outbox. The functions that it calls are not inspected."""
    if _is_outbox_method(_without_arguments(callback)):
        return True
    effects = [call for call in calls_in(callback) or () if _may_have_effect(call)]
    return bool(effects) and all(_is_outbox_method(call.callee) for call in effects)


def _without_arguments(callback: Callback) -> object:
    return callback.func if isinstance(callback, partial) else callback


def _may_have_effect(call: Call) -> bool:
    function = value_of(call.callee)
    is_harmless = any(function is harmless for harmless in _WITHOUT_EFFECT)
    return not is_harmless and not _is_outbox_task(call)


def _is_outbox_method(callee: object) -> bool:
    if type(callee) is MethodType:
        callee = Attribute(callee.__self__, getattr(callee, "__name__", ""))
    if type(callee) is not Attribute or callee.name not in _OUTBOX_METHODS:
        return False
    owner: Any = callee.owner
    kind = type(owner)
    # Dispatching on `type()`, like the `issubclass` tests below, does not load a lazy object.
    if sends_through_outbox.dispatch(kind)(owner):
        return True
    if issubclass(kind, AppTask):
        return bool(owner.app.config.outbox)
    if issubclass(kind, Flow):
        return all(task.app.config.outbox for task in owner.tasks)
    if issubclass(kind, TaskHandle):
        # Only the handle of a task that went through the outbox has a reference.
        return "reference" in vars(owner)
    return _is_outbox_task(owner.task if issubclass(kind, Controls) else owner)


def _is_outbox_task(candidate: Any) -> bool:
    """Whether this is a Django task that is enqueued through the outbox, or a `Call` of its `using()`."""
    if type(candidate) is Call:
        if type(candidate.callee) is not Attribute or candidate.callee.name != "using":
            return False
        keeps_backend = candidate.keywords is not None and "backend" not in candidate.keywords
        return keeps_backend and _is_outbox_task(candidate.callee.owner)
    backends = orbit_backends()
    return (
        issubclass(type(candidate), Task) and candidate.backend in backends and backends[candidate.backend].uses_outbox
    )


class Attribute(NamedTuple):
    """The expression `owner.name`, which has not been evaluated."""

    owner: object
    name: str


class Call(NamedTuple):
    """`callee` is an object, an Attribute, an earlier Call or UNKNOWN. `keywords` is None if arguments are unpacked."""

    callee: object
    keywords: tuple[str, ...] | None = None


def calls_in(callback: Callable[..., object]) -> list[Call] | None:
    """Return every call that `callback()` makes itself, or None if that is unknown."""
    function = callback.func if isinstance(callback, partial) else callback
    if isinstance(function, MethodType):
        function = function.__func__
    if not isinstance(function, FunctionType):
        return None
    # A partial or a bound method passes arguments, which replace the defaults.
    variables = _variables(function, with_defaults=function is callback)
    stack: list[object] = []
    calls: list[Call] = []
    for instruction in dis.get_instructions(function):
        name = instruction.opname
        growth = dis.stack_effect(instruction.opcode, instruction.arg)
        if name == "RETURN_VALUE":
            has_exception_handlers = bool(function.__code__.co_exceptiontable)
            return None if has_exception_handlers else calls  # An `except` block could make further calls.
        if name.startswith(_LOADS):
            # One instruction can load two variables, or a NULL and a variable.
            loaded = instruction.argval if isinstance(instruction.argval, tuple) else [instruction.argval]
            stack += [_NULL] * (growth - len(loaded))
            stack += [_imported(variables.get(variable, UNKNOWN)) for variable in loaded]
        elif name == "PUSH_NULL":
            stack.append(_NULL)
        elif name == "LOAD_ATTR":
            attribute = Attribute(value_of(stack[-1]), instruction.argval)
            stack[-1:] = [attribute] * (growth + 1)  # A method takes two places.
        elif name in _CALLS:
            operand_count = 1 - growth  # A call replaces its operands with one result.
            operands = stack[-operand_count:]
            callee = next(operand for operand in operands if operand is not _NULL)
            call = Call(callee, _keywords_of_call(name, stack))
            calls.append(call)
            stack[-operand_count:] = [call]
        elif name.startswith(_COMPUTING):
            value = instruction.argval if name == "LOAD_CONST" else UNKNOWN
            operand_count = 1 - growth
            stack[len(stack) - operand_count :] = [value]
        elif name in _WITHOUT_VALUE:
            del stack[len(stack) + growth :]
        else:
            return None
    return None


def _keywords_of_call(opname: str, stack: list[object]) -> tuple[str, ...] | None:
    if opname == "CALL_FUNCTION_EX":
        return None
    names = stack[-1] if opname == "CALL_KW" else ()
    return names if isinstance(names, tuple) else None


def value_of(found: object) -> object:
    """Return the value of an Attribute without running a property. Anything else is returned as it is."""
    if type(found) is not Attribute:  # Unlike `isinstance`, `type` does not load a lazy object.
        return found
    value = inspect.getattr_static(found.owner, found.name, UNKNOWN)
    # After `lazy import a.b`, only `getattr` finds `b`. Without a `__getattr__`, it runs nothing but the import.
    if value is UNKNOWN and type(found.owner) is ModuleType and "__getattr__" not in vars(found.owner):
        return _loaded(partial(getattr, found.owner, found.name))
    return _imported(value)


def _imported(value: Any) -> object:
    """Resolve a `lazy import`, which is a placeholder until its first use."""
    return _loaded(value.resolve) if type(value) is LazyImportType else value


def _loaded(load: Callable[[], object]) -> object:
    try:
        return load()
    except Exception:  # The callback raises this again when it runs, and is reported then.
        return UNKNOWN


def _variables(function: FunctionType, *, with_defaults: bool) -> Mapping[str, object]:
    code = function.__code__
    own = dict.fromkeys(code.co_varnames + code.co_freevars, UNKNOWN)
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # The variable is unbound.
            own[name] = cell.cell_contents
    if with_defaults:
        parameters = code.co_varnames[: code.co_argcount]
        defaults = function.__defaults__ or ()
        own.update(zip(reversed(parameters), reversed(defaults), strict=False))
    return ChainMap(own, function.__globals__, vars(builtins))
