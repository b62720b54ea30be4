"""Registers handlers, and decides whether each runs in a thread, an event loop or a process."""

import enum
import inspect
import typing
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from datetime import timedelta
from inspect import Parameter
from typing import Any

from orbit_sdk.contract.limits import FRAME_BYTES_MAX, HELLO_HANDLERS_MAX, KIB
from orbit_sdk.encoding.jsoncodec import encode_text
from orbit_sdk.encoding.names import checked_name
from orbit_sdk.encoding.signatures import signature_of
from orbit_sdk.encoding.typed_json import Reader, TypeMismatch, reader_of
from orbit_sdk.errors import ConfigError
from orbit_sdk.worker.handling.context import Context
from orbit_sdk.worker.outcomes import Fail, Report
from orbit_sdk.worker.workflows.reconciling import accepts, checked_after_ms

_ANNOUNCED_BYTES_MAX = FRAME_BYTES_MAX - 32 * KIB  # The rest of the frame holds the other members of `hello`.
# The most that a reconcile function adds to its handler's item in `hello`.
_DECLARATION_BYTES = len(',"reconcile_after_ms":86400000')

EnterMiddleware = Callable[[Context, Any], AbstractContextManager[object]]  # takes the context and the payload


class RunIn(enum.Enum):
    THREAD = "thread"
    COROUTINE = "coroutine"
    PROCESS = "process"


@dataclass(frozen=True, slots=True)
class Reconciler:
    """A task's reconcile function. It runs in a thread of the worker, also with `process=True`."""

    function: Callable[[Context, Any], object]
    after_ms: int  # the option `reconcile_after`
    atomic: bool  # An atomic task is reconciled by a function too, which looks for its completion record.

    @property
    def kind(self) -> str:
        return "ATOMIC" if self.atomic else "TASK"

    @property
    def declaration(self) -> dict[str, int]:
        return {"atomic": True} if self.atomic else {"reconcile_after_ms": self.after_ms}


@dataclass(frozen=True, slots=True)
class Handler:
    name: str
    version: str
    function: Callable[..., Any]
    run_in: RunIn
    reader: Reader | None  # checks and converts the payload, if that is annotated
    steps: bool = False
    reconciler: Reconciler | None = None
    middleware: EnterMiddleware | None = None  # wraps the reconcile functions of its steps
    # Its payloads are masked in logs and errors, even if a task was submitted without the option `sensitive`.
    sensitive: bool = False
    # Set for Celery's handlers, whose next run may have to wait for an attempt that has lost its lease.
    outlives_lease: bool = False
    # Called after the worker has killed the handler's process, as for a Celery time limit.
    on_kill: Callable[[Context, Report], None] | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        # A reader cannot be pickled, so a child process makes its own.
        return _handler, (self.name, self.version, self.function, self.run_in, self.steps, self.sensitive)

    @property
    def label(self) -> str:
        return f"{self.name}@{self.version}"

    def checked_payload(self, payload: Any) -> Any:
        if self.reader is None:
            return payload
        try:
            return self.reader(payload)
        except TypeMismatch as error:
            raise Fail("INVALID_PAYLOAD", str(error.within("payload"))) from error


class Handlers:
    def __init__(self) -> None:
        self._handlers: dict[tuple[str, str], Handler] = {}
        self._announced_bytes = 0

    def __len__(self) -> int:
        return len(self._handlers)

    def __iter__(self) -> Iterator[Handler]:
        return iter(list(self._handlers.values()))  # Another thread may add a handler.

    def get(self, name: str, version: str) -> Handler | None:
        return self._handlers.get((name, version))

    def add(
        self,
        function: Callable[..., Any],
        *,
        name: str,
        version: str,
        process: bool = False,
        steps: bool = False,
        reconcile: Callable[[Context, Any], object] | None = None,
        reconcile_after: float | timedelta | None = None,
        atomic: bool = False,
        sensitive: bool = False,
        middleware: EnterMiddleware | None = None,
    ) -> Handler:
        checked_name(name, "a handler's name")
        checked_name(version, "a handler's version")
        if (name, version) in self._handlers:
            raise ConfigError(f"handler {name!r} version {version!r} is already registered")
        if len(self._handlers) >= HELLO_HANDLERS_MAX:
            raise ConfigError(f"a worker can have at most {HELLO_HANDLERS_MAX} handlers")
        size = _size_in_hello(name, version, has_reconcile=reconcile is not None)
        if self._announced_bytes + size > _ANNOUNCED_BYTES_MAX:
            raise ConfigError(f"the names of a worker's handlers must fit into {_ANNOUNCED_BYTES_MAX} bytes of JSON")
        is_coroutine = inspect.iscoroutinefunction(function)
        if is_coroutine and process:
            raise ConfigError(f"{name}: an async handler cannot run in a separate process")
        if steps and process:
            raise ConfigError(f"{name}: a handler with steps cannot run in a separate process")
        if reconcile is None and reconcile_after is not None:
            raise ConfigError(f"{name}: reconcile_after needs reconcile")
        if reconcile is not None and not accepts(reconcile, args=(None, None), kwargs={}):
            raise ConfigError(f"{name}: reconcile must be a function that takes the context and the payload")
        reconciler = None if reconcile is None else Reconciler(reconcile, checked_after_ms(reconcile_after), atomic)
        if process:
            run_in = RunIn.PROCESS
        elif is_coroutine:
            run_in = RunIn.COROUTINE
        else:
            run_in = RunIn.THREAD
        handler = _handler(name, version, function, run_in, steps, sensitive)
        handler = replace(handler, reconciler=reconciler, middleware=middleware)
        self._handlers[name, version] = handler
        self._announced_bytes += size
        return handler

    def let_outlive_lease(self, name: str, version: str, on_kill: Callable[[Context, Report], None]) -> None:
        self._handlers[name, version] = replace(self._handlers[name, version], outlives_lease=True, on_kill=on_kill)


def _size_in_hello(name: str, version: str, *, has_reconcile: bool) -> int:
    size = len(encode_text({"handler": name, "handler_version": version}).encode()) + 1
    return size + _DECLARATION_BYTES if has_reconcile else size


def _handler(
    name: str, version: str, function: Callable[..., Any], run_in: RunIn, steps: bool, sensitive: bool = False
) -> Handler:
    # Pickled handlers name this function.
    return Handler(name, version, function, run_in, _payload_reader(function, name), steps, sensitive=sensitive)


def _payload_reader(function: Callable[..., Any], name: str) -> Reader | None:
    positional = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD, Parameter.VAR_POSITIONAL)
    parameters = [parameter for parameter in signature_of(function).parameters.values() if parameter.kind in positional]
    needed = [parameter for parameter in parameters if parameter.default is parameter.empty]
    takes_any_number = any(parameter.kind is parameter.VAR_POSITIONAL for parameter in parameters)
    if (len(parameters) < 2 and not takes_any_number) or len(needed) > 2:
        raise ConfigError(f"{name}: a handler must take two arguments, the context and the payload")
    if takes_any_number or parameters[1].annotation is parameters[1].empty:
        return None
    # Only this annotation is resolved, because the others may need imports that only type checkers make.
    holder = type("Holder", (), {"__annotations__": {"payload": parameters[1].annotation}})
    namespace = getattr(inspect.unwrap(function), "__globals__", {})
    try:
        annotation = typing.get_type_hints(holder, globalns=namespace)["payload"]
    except NameError as error:
        raise ConfigError(f"{name}: the annotation of its payload cannot be resolved: {error}") from None
    return reader_of(annotation)
