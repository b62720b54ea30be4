"""Translated names of models and columns.

Models are declared in English. The admin site makes their names translatable when it registers them; migrations do not
notice, because they read what a model was declared with.
"""

from __future__ import annotations

from typing import Any

from django.db import models
from django.utils.functional import Promise
from django.utils.translation import gettext_lazy


def name_model(model: type[models.Model]) -> None:
    """Let the catalogue translate a model's names, its columns' and its choices'. Repeatable."""
    meta = model._meta
    meta.verbose_name = _lazy(meta.verbose_name)
    # Django's own plural is the singular and an s, in every language.
    plural = meta.original_attrs.get("verbose_name_plural") or f"{meta.verbose_name_raw}s".replace("entrys", "entries")
    meta.verbose_name_plural = _lazy(plural)
    for field in meta.fields:
        field.verbose_name = _lazy(field.verbose_name)
        if field.choices and field.remote_field is None:
            field.choices = [(value, _lazy(label)) for value, label in field.choices]


def _lazy(words: object) -> Any:
    return words if isinstance(words, Promise) else gettext_lazy(str(words))
