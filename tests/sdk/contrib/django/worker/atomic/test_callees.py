"""Every supported Python finds the same calls in a callback, although each compiles it to other instructions."""

import runpy

import pytest

from orbit_sdk.contrib.django.worker.atomic.callbacks import UNKNOWN, calls_in, value_of

ARGUMENTS = (
    *("", "None", "True, False", "-1", "''", "0, 300, 1.5", "()", "[]", "{}", "[1, 2, 3]", "{'a': x, 'b': x}"),
    *("a=None", "*x", "**x", "1, *x, a=1, **x", "[*x]", "(*x,)", "{**x}"),
    *("x.y.z", "x[-1]", "x[1:]", "x[x:]", "x + 1", "f'{x}'", "f'{x!r:>{x}} a'", "'%s/%s' % (x, x)"),
)


@pytest.fixture
def callees_of(tmp_path):
    def find(source):
        (tmp_path / "program.py").write_text(source)
        calls = calls_in(runpy.run_path(str(tmp_path / "program.py"))["callback"])
        return calls and [value_of(call.callee) for call in calls]

    return find


@pytest.mark.parametrize(
    "form",
    [
        "callback = lambda: print(%s)",
        "callback = lambda send=print, x=1: send(%s)",
        "import builtins\ndef callback():\n 'Send it.'\n builtins.print(%s)",
        "def outer(send, x):\n def inner():\n  send(%s)\n  return True\n return inner\ncallback = outer(print, 1)",
    ],
)
def test_a_call_is_found_with_any_plain_arguments(callees_of, form):
    assert [arguments for arguments in ARGUMENTS if callees_of(form % arguments) != [print]] == []


@pytest.mark.parametrize("body", ["x.y = None", "if x: print()", "print(all(y() for y in x))", "assert x"])
def test_assignments_branches_and_loops_make_the_calls_unknown(callees_of, body):
    assert callees_of(f"def callback():\n {body}") is None


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("lazy from {0}.tasks import send\ncallback = lambda: send()", print),
        ("lazy import {0}.tasks\ncallback = lambda: {0}.tasks.send()", print),
        ("from {0} import exports\ncallback = lambda: exports.send()", print),
        ("lazy from {0}.missing import send\ncallback = lambda: send()", UNKNOWN),
    ],
)
def test_a_lazy_import_is_followed(callees_of, tmp_path, monkeypatch, source, expected):
    package = tmp_path / tmp_path.name
    package.mkdir()
    (package / "tasks.py").write_text("send = print")
    (package / "exports.py").write_text("lazy from .tasks import send")
    monkeypatch.syspath_prepend(tmp_path)

    assert callees_of(source.format(package.name)) == [expected]
