"""Lets a type checker compare the arguments of `delay` with the parameters of the task's function.

Python's typing cannot add a keyword such as `priority` to a ParamSpec, only a parameter before it. The call's
positional arguments come before `priority`, so they must be spelled out, with one overload for each number of them. In
each overload, `_: Never` keeps a further positional argument from being taken for `priority`.
"""

from collections.abc import Callable
from typing import Concatenate, Never, ParamSpec, TypeVar, overload

# `A` to `D` are the types of the first positional arguments, and `P` has the remaining parameters. `F_co` is the task's
# function, and `H_co` is its handle, or for `adelay` a coroutine that returns the handle.
P = ParamSpec("P")
A = TypeVar("A")
B = TypeVar("B")
C = TypeVar("C")
D = TypeVar("D")


class DelayMethod[F_co, H_co]:
    # fmt: off
    @overload  # type: ignore[no-overload-impl]  # `AppTask` has the implementation.
    def __call__(self: DelayMethod[Callable[P, object], H_co], *args: P.args, **kwargs: P.kwargs) -> H_co: ...
    @overload
    def __call__(
        self: DelayMethod[Callable[P, object], H_co], _: Never = ...,
        /, priority: int | None = ..., *args: P.args, **kwargs: P.kwargs,
    ) -> H_co: ...
    @overload
    def __call__(
        self: DelayMethod[Callable[Concatenate[A, P], object], H_co], a: A, _: Never = ...,
        /, priority: int | None = ..., *args: P.args, **kwargs: P.kwargs,
    ) -> H_co: ...
    @overload
    def __call__(
        self: DelayMethod[Callable[Concatenate[A, B, P], object], H_co], a: A, b: B, _: Never = ...,
        /, priority: int | None = ..., *args: P.args, **kwargs: P.kwargs,
    ) -> H_co: ...
    @overload
    def __call__(
        self: DelayMethod[Callable[Concatenate[A, B, C, P], object], H_co], a: A, b: B, c: C, _: Never = ...,
        /, priority: int | None = ..., *args: P.args, **kwargs: P.kwargs,
    ) -> H_co: ...
    @overload
    def __call__(
        self: DelayMethod[Callable[Concatenate[A, B, C, D, P], object], H_co], a: A, b: B, c: C, d: D, _: Never = ...,
        /, priority: int | None = ..., *args: P.args, **kwargs: P.kwargs,
    ) -> H_co: ...

    # With `priority` and five or more positional arguments, the arguments are not checked.
    @overload
    def __call__(
        self, a: object, b: object, c: object, d: object, e: object, /, *args: object,
        priority: int | None, **kwargs: object,
    ) -> H_co: ...
    # fmt: on
