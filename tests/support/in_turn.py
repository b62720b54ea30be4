"""Many cases in one test: for questions that change nothing, so that they can share what is costly to make."""

import functools
import inspect
from collections.abc import Callable, Iterable
from typing import Any

import pytest

Test = Callable[..., None]


def in_turn(names: str | tuple[str, ...], cases: Iterable[Any]) -> Callable[[Test], Test]:
    """Like `pytest.mark.parametrize`, but all cases meet the same fixtures, one after another.

    Every case is tried, and each that fails is named. A case may only leave behind what the others do not mind.
    """
    given = (names,) if isinstance(names, str) else names
    listed = [(case,) if isinstance(names, str) else case for case in cases]
    assert listed, "no case, no test"

    def decorate(test: Test) -> Test:
        @functools.wraps(test)
        def run(*itself: Any, subtests: pytest.Subtests, **fixtures: Any) -> None:
            for case in listed:
                with subtests.test(", ".join(map(_shown, case))):
                    test(*itself, **dict(zip(given, case, strict=True)), **fixtures)

        # What pytest is to give: the fixtures of the test, and the one that keeps its cases apart.
        wanted = [value for name, value in inspect.signature(test).parameters.items() if name not in given]
        subtests = inspect.Parameter("subtests", inspect.Parameter.KEYWORD_ONLY)
        run.__signature__ = inspect.Signature([*wanted, subtests])  # type: ignore[attr-defined]
        return run

    return decorate


def _shown(value: Any) -> str:
    return str(getattr(value, "__name__", getattr(value, "name", value)))
