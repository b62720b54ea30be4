"""The request target in origin form and in absolute form."""

from __future__ import annotations

import pytest

from orbit_project.serving.http_exchange import origin_form


@pytest.mark.parametrize(
    ("target", "found"),
    [
        (b"/v1/tasks?x=1", (b"/v1/tasks?x=1", None)),
        (b"*", (b"*", None)),
        (b"/http://a/", (b"/http://a/", None)),
        (b"http://a/v1", (b"/v1", b"a")),
        (b"HttpS://a:1/v1?x=/", (b"/v1?x=/", b"a:1")),
        (b"http://a", (b"/", b"a")),
        (b"http://a?x=1", (b"/?x=1", b"a")),
        (b"http://", (b"/", b"")),
        (b"ftp://a/v1", (b"ftp://a/v1", None)),
    ],
)
def test_origin_form(target: bytes, found: tuple[bytes, bytes | None]) -> None:
    assert origin_form(target) == found
