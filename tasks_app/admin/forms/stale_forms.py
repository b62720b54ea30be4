"""Merges an operator's edits with the changes that somebody else saved while the form was open.

A submitted value whose digest is not in `shown` is the operator's edit. A stored value whose digest is not there is the
other person's change. Of the three forms, `stale` is the one that was submitted, `current` has the stored values, and
`merged` has those with the operator's edits on top.
"""

import hashlib
from typing import Any

from django import forms
from django.utils.html import format_html
from django.utils.translation import gettext as _

from tasks_app.admin.display.columns import clipped
from tasks_app.admin.forms.actions import ActionForm, FormData


def shown_values(form: ActionForm) -> str:
    return " ".join(_digest(field) for field in form.visible_fields())


def edits_in(stale: ActionForm) -> FormData:
    """Returns the cleaned values that the operator changed, and those of the other fields in the same group.

    Merging a start rate or a schedule field by field could produce a value that neither operator entered.
    """
    edited = _differing_from_shown(stale, stale)
    for group in (*stale.side_by_side, *stale.edited_together):
        if edited.intersection(group):
            edited.update(group)
    return {name: value for name, value in stale.cleaned_data.items() if name in edited}


def mark_conflicts(merged: ActionForm, *, stale: ActionForm, current: ActionForm) -> None:
    for name in _differing_from_shown(current, stale):
        if _digest(merged[name]) != _digest(current[name]):
            notice = _("Somebody else changed this. If you save, you replace their value:")
            merged[name].help_text = format_html(
                '<span class="orbit-error">{} {}</span> {}',
                notice,
                clipped(_value_text(current[name])),
                merged[name].help_text,
            )


def _differing_from_shown(form: ActionForm, stale: ActionForm) -> set[str]:
    rendered_digests = stale.cleaned_data["shown"].split()
    return {field.name for field in form.visible_fields() if _digest(field) not in rendered_digests}


def _digest(field: forms.BoundField) -> str:
    return hashlib.sha256(f"{field.name}={','.join(_texts(field))}".encode(errors="replace")).hexdigest()[:8]


def _texts(field: forms.BoundField) -> list[str]:
    """Normalizes a field's values, because a browser submits every value as text and changes its line endings."""
    value: Any = field.value()
    values = value if isinstance(value, list | tuple) else [value]
    # None and False are left out, because a browser submits nothing for an unchecked box.
    return sorted(str(item).replace("\r\n", "\n") for item in values if item is not None and item is not False)


def _value_text(field: forms.BoundField) -> str:
    labels = {str(value): str(label) for value, label in getattr(field.field, "choices", ())}
    return ", ".join(labels.get(text, text) for text in _texts(field))
