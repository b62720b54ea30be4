"""Lets a generator reuse the arguments of the signatures that it yields to a canvas.

A signature refers to its arguments, and Celery reads a generator ahead of what it sends. So each item is copied as it
is yielded. Any other signature still sees later changes, as in Celery.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import wraps
from typing import Any

import celery
from celery.canvas import Signature

from orbit_sdk.contrib.celery import internals
from orbit_sdk.contrib.celery.broker import uses_orbit
from orbit_sdk.encoding.values import copied


def install() -> None:
    for kind in (celery.group, celery.chord, celery.chunks, celery.xmap, celery.xstarmap):
        kind.__init__ = _copying_items(kind.__init__)
    celery.chain.__new__ = staticmethod(_copying_items(celery.chain.__new__))


def _copying_items(create: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(create)
    def call(*args: Any, **kwargs: Any) -> Any:
        for name in ("header", "it"):
            if name in kwargs:
                kwargs[name] = _with_copied_items(kwargs[name])
        return create(*map(_with_copied_items, args), **kwargs)

    return call


def _with_copied_items(argument: object) -> object:
    return (_as_yielded(item) for item in argument) if isinstance(argument, Iterator) else argument


def _as_yielded(item: object) -> object:
    if uses_orbit(item.app if isinstance(item, Signature) else internals.current_app()):
        with suppress(RecursionError):  # Only pickle can send a circular value, and it gets the original.
            return _copy(item)
    return item


def _copy(value: Any) -> Any:
    """Copy only containers. A signature keeps its identity, and other objects may be costly or impossible to copy."""
    if isinstance(value, Signature):
        value["args"], value["kwargs"] = _copy(value.args), _copy(value.kwargs)
        return value
    if type(value) in (list, tuple):
        return type(value)(map(_copy, value))
    if type(value) is dict:
        return {key: _copy(member) for key, member in value.items()}
    return copied(value) if isinstance(value, dict | set | bytearray) else value
