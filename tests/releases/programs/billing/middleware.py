"""Consumes an argument that the task's function does not have."""

from contextlib import contextmanager

from django.utils import translation


@contextmanager
def in_language(context):
    with translation.override(context.kwargs.pop("_language", "en")):
        yield
