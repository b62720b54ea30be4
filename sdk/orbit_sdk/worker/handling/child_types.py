"""Lets a type checker compare a child's arguments with its task's parameters, and gives `gather` its results' types.

Only a tuple has a type for each position, so a list of arguments and `kwargs` are not checked. The decorators at the
end give these types to the methods of `Context`, and change nothing at run time.
"""

# mypy: disable-error-code="overload-overlap"

from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from typing import Any, Literal, Never, Protocol, TypedDict, Unpack, cast, overload

from orbit_sdk.models.tasks import Accepted, SubmitTask
from orbit_sdk.worker.outcomes import ChildFailed
from orbit_sdk.worker.workflows.children import SubmissionOptions


class _DjangoResult[R](Protocol):
    @property
    def return_value(self) -> R: ...


class _DjangoTask[F, R](Protocol):
    @property
    def enqueue(self) -> F: ...
    def get_result(self, result_id: str) -> _DjangoResult[R]: ...


class _AppHandle[R](Protocol):
    def get(self) -> R: ...


class _AppTask[F, R](Protocol):
    @property
    def si(self) -> F: ...
    def apply_async(self) -> _AppHandle[R]: ...


# A task whose arguments are those of the callable `F`, and whose result has the type `R`.
type _Task[F, R] = _DjangoTask[F, R] | _AppTask[F, R]


# mypy looks last at a parameter whose type contains `Callable`. With `_Takes` and `_Args`, it takes the types from the
# task first, so that a literal can match a TypedDict or a Literal. That needs an overload for each number of arguments.
class _Takes[*Ts](Protocol):
    def __call__(self, *args: *Ts) -> object: ...


type _Args[*Ts] = tuple[*Ts] | Callable[[*Ts], Never]


class ChildMethod(Protocol):
    """Describes a child task for `gather` without submitting it."""

    # fmt: off
    @overload
    def __call__(self, handler: str, payload: Any = None, **options: Unpack[SubmissionOptions]) -> SubmitTask: ...
    @overload
    def __call__[R](
        self, handler: _Task[Callable[[], object], R], **options: Unpack[SubmissionOptions],
    ) -> SubmitTask[R]: ...
    @overload
    def __call__[A, R](
        self, handler: _Task[_Takes[A], R], args: _Args[A], **options: Unpack[SubmissionOptions],
    ) -> SubmitTask[R]: ...
    @overload
    def __call__[A, B, R](
        self, handler: _Task[_Takes[A, B], R], args: _Args[A, B], **options: Unpack[SubmissionOptions],
    ) -> SubmitTask[R]: ...
    @overload
    def __call__[A, B, C, R](
        self, handler: _Task[_Takes[A, B, C], R], args: _Args[A, B, C], **options: Unpack[SubmissionOptions],
    ) -> SubmitTask[R]: ...
    @overload
    def __call__[*Ts, R](
        self, handler: _Task[Callable[[*Ts], object], R], args: tuple[*Ts], **options: Unpack[SubmissionOptions],
    ) -> SubmitTask[R]: ...
    @overload
    def __call__[R](
        self, handler: _Task[object, R], args: list[Any], **options: Unpack[SubmissionOptions],
    ) -> SubmitTask[R]: ...
    @overload
    def __call__[R](
        self, handler: _Task[object, R], args: Sequence[Any] = (),
        *, kwargs: Mapping[str, Any] | None, **options: Unpack[SubmissionOptions],
    ) -> SubmitTask[R]: ...
    # fmt: on


class PublishOptions(SubmissionOptions, total=False):
    key: str | None


class PublishMethod[T](Protocol):
    """Submits a child task without waiting for its result."""

    # fmt: off
    @overload
    def __call__(self, handler: str, payload: Any = None, **options: Unpack[PublishOptions]) -> T: ...
    @overload
    def __call__(self, handler: _Task[Callable[[], object], object], **options: Unpack[PublishOptions]) -> T: ...
    @overload
    def __call__[A](
        self, handler: _Task[_Takes[A], object], args: _Args[A], **options: Unpack[PublishOptions],
    ) -> T: ...
    @overload
    def __call__[A, B](
        self, handler: _Task[_Takes[A, B], object], args: _Args[A, B], **options: Unpack[PublishOptions],
    ) -> T: ...
    @overload
    def __call__[A, B, C](
        self, handler: _Task[_Takes[A, B, C], object], args: _Args[A, B, C], **options: Unpack[PublishOptions],
    ) -> T: ...
    @overload
    def __call__[*Ts](
        self, handler: _Task[Callable[[*Ts], object], object], args: tuple[*Ts], **options: Unpack[PublishOptions],
    ) -> T: ...
    @overload
    def __call__(self, handler: _Task[object, object], args: list[Any], **options: Unpack[PublishOptions]) -> T: ...
    @overload
    def __call__(
        self, handler: _Task[object, object], args: Sequence[Any] = (),
        *, kwargs: Mapping[str, Any] | None, **options: Unpack[PublishOptions],
    ) -> T: ...
    # fmt: on


class GatherOptions(TypedDict, total=False):
    name: str | None
    strict: bool


# The results are always a list. For a tuple of children they are declared as a tuple, as `asyncio.gather` does, because
# that is the only way to give each its own type.
class GatherMethod(Protocol):
    """Submits child tasks, waits for all of them, and returns their results in order."""

    # fmt: off
    @overload
    def __call__[A, B](
        self, children: tuple[SubmitTask[A], SubmitTask[B]],
        *, return_exceptions: Literal[False] = False, **options: Unpack[GatherOptions],
    ) -> tuple[A, B]: ...
    @overload
    def __call__[A, B, C](
        self, children: tuple[SubmitTask[A], SubmitTask[B], SubmitTask[C]],
        *, return_exceptions: Literal[False] = False, **options: Unpack[GatherOptions],
    ) -> tuple[A, B, C]: ...
    @overload
    def __call__[A, B, C, D](
        self, children: tuple[SubmitTask[A], SubmitTask[B], SubmitTask[C], SubmitTask[D]],
        *, return_exceptions: Literal[False] = False, **options: Unpack[GatherOptions],
    ) -> tuple[A, B, C, D]: ...
    @overload
    def __call__[R](
        self, children: Iterable[SubmitTask[R]],
        *, return_exceptions: Literal[False] = False, **options: Unpack[GatherOptions],
    ) -> list[R]: ...
    @overload
    def __call__[R](
        self, children: Iterable[SubmitTask[R]], *, return_exceptions: bool, **options: Unpack[GatherOptions],
    ) -> list[R | ChildFailed]: ...
    # fmt: on


def child_method(method: Callable[..., object]) -> ChildMethod:
    return cast(ChildMethod, method)


def publish_method(method: Callable[..., object]) -> PublishMethod[Accepted]:
    return cast("PublishMethod[Accepted]", method)


def apublish_method(method: Callable[..., object]) -> PublishMethod[Coroutine[Any, Any, Accepted]]:
    return cast("PublishMethod[Coroutine[Any, Any, Accepted]]", method)


def gather_method(method: Callable[..., object]) -> GatherMethod:
    return cast(GatherMethod, method)
