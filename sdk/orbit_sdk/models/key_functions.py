"""The type of a function that computes a key from a task's arguments."""

from collections.abc import Callable
from typing import Any, Concatenate

# With the last member alone, strict Pyright would report each parameter of a lambda as unknown.
KeyFunction = (
    Callable[Concatenate[Any, ...], str]
    | Callable[Concatenate[Any, Any, ...], str]
    | Callable[Concatenate[Any, Any, Any, ...], str]
    | Callable[Concatenate[Any, Any, Any, Any, ...], str]
    | Callable[..., str]
)
