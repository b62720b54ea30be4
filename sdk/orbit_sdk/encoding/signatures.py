"""Inspects functions and classes without a NameError for annotations that only a type checker can resolve."""

import inspect
from annotationlib import Format
from collections.abc import Callable


def signature_of(function: Callable[..., object], *, follow_wrapped: bool = True) -> inspect.Signature:
    return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)


def class_annotations(kind: type) -> dict[str, object]:
    return inspect.get_annotations(kind, format=Format.FORWARDREF)
