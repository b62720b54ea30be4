"""A node does not start with a library that would bypass one of its limits."""

import functools

import pytest
from django.core.exceptions import ImproperlyConfigured
from twisted.web import http

from orbit_project.serving.sockets.library_hooks import require_hooks


def test_hooks_that_still_exist_but_are_not_called_are_named(monkeypatch):
    require_hooks()
    monkeypatch.setattr(http.HTTPChannel, "allHeadersReceived", lambda channel: None)

    with pytest.raises(ImproperlyConfigured, match=r"http\.HTTPChannel does not use _send100Continue, gotLength\."):
        require_hooks()


def test_only_the_missing_hook_is_named_if_the_caller_is_inherited_and_wrapped():
    class Traced:
        @functools.wraps(http.HTTPChannel.allHeadersReceived)
        def allHeadersReceived(self): ...

    class Channel(Traced): ...

    with pytest.raises(ImproperlyConfigured, match=r"does not use renamed\."):
        require_hooks({Channel: ("gotLength", "renamed")})
