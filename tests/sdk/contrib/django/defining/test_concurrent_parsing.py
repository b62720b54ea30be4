"""A decorator's source is read correctly while another thread parses too, which early versions of 3.11 get wrong."""

import ast
import gc
import sys
from contextlib import contextmanager
from functools import wraps

import pytest

from orbit_sdk.tasks.parameters import parameters_of


def with_session(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        return function("session", *args, **kwargs)

    return wrapper


@contextmanager
def interrupting_the_first_parse():
    """Parse other text during each garbage collection within the first `ast.parse`. Threads can switch only there."""
    interrupted = []

    def parse_other_text(phase, info):
        frame = sys._getframe(1)
        if frame.f_code is ast.parse.__code__ and interrupted in ([], [frame]):
            interrupted[:] = [frame]
            ast.parse("other")

    thresholds = gc.get_threshold()
    gc.set_threshold(1)
    gc.callbacks.append(parse_other_text)
    try:
        yield
    finally:
        gc.callbacks.remove(parse_other_text)
        gc.set_threshold(*thresholds)


def test_an_interrupted_parse_gives_the_same_parameters():
    @with_session
    def send(session, user_id): ...

    with interrupting_the_first_parse():
        parameters = parameters_of(send, takes_context=False)

    assert parameters.positional == ("user_id",)


def test_a_lasting_error_of_the_parser_is_raised(monkeypatch):
    def fail(text):
        raise SystemError("broken")

    @with_session
    def send(session, user_id): ...

    with monkeypatch.context() as patch, pytest.raises(SystemError, match="broken"):
        patch.setattr(ast, "parse", fail)
        parameters_of(send, takes_context=False)
