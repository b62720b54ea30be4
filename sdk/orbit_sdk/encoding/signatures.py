"""Inspects users' functions and classes, whose annotations may name what only a type checker imports.

From Python 3.14, `inspect` evaluates annotations, and by default raises NameError for such a name.
"""

import inspect
import sys

if sys.version_info >= (3, 14):
    from collections.abc import Callable

    from annotationlib import Format

    def signature_of(function: Callable[..., object], *, follow_wrapped: bool = True) -> inspect.Signature:
        return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)

    def class_annotations(kind: type) -> dict[str, object]:
        return inspect.get_annotations(kind, format=Format.FORWARDREF)

else:
    signature_of = inspect.signature
    class_annotations = inspect.get_annotations
