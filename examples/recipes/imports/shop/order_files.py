import csv
import io
import json
import re
from itertools import islice

from django import forms
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage

from shop.models import Order

PART_ROWS = 500
COLUMNS = ["email", "total"]


class OrderForm(forms.ModelForm):
    class Meta:
        model = Order
        fields = COLUMNS

    def clean_total(self):
        # In many countries, 1.000 means a thousand. The field would read it as 1.
        if re.fullmatch(r"[-+]?[1-9]\d{0,2}\.\d{3}", self.data["total"].strip()):
            raise forms.ValidationError("Remove the thousands separator.")
        return self.cleaned_data["total"]


class BadInput(Exception):
    """Tells the user what to correct."""


def split(name):
    """Return the names of the parts. Each is a JSON list of rows with their numbers."""
    rows, parts = checked_rows(name), []
    while part := list(islice(rows, PART_ROWS)):
        content = ContentFile(json.dumps(part).encode())
        parts.append(default_storage.save(f"{name}-{len(parts)}.json", content))
    if not parts:
        raise BadInput("The file has no rows below the first.")
    return parts


def checked_rows(name):
    rows = numbered_rows(name)
    _, titles = next(rows, (1, []))
    header = [title.strip().lower() for title in titles]
    for column in COLUMNS:
        if header.count(column) != 1:
            raise BadInput(f"The first row must name the column {column} once. Separate the columns with commas.")
    for number, cells in rows:
        if len(cells) != len(header):
            raise BadInput(f"Row {number} must have {len(header)} cells, but has {len(cells)}.")
        row = dict(zip(header, cells, strict=True))
        valid_form(number, row)
        yield number, row


def numbered_rows(name):
    """Yield the rows that are not blank, with the numbers that a spreadsheet shows."""
    number = 0
    with default_storage.open(name) as file:
        text = io.TextIOWrapper(file, encoding="utf-8-sig", newline="")
        try:
            first_line = next((line for line in text if line.strip()), "")
            delimiter = max(",;\t", key=first_line.count)
            text.seek(0)
            reader = csv.reader(text, delimiter=delimiter, skipinitialspace=True, strict=True)
            for number, cells in enumerate(reader, 1):
                if "".join(cells).strip():
                    yield number, cells
        except csv.Error as error:
            raise BadInput(f"Row {number + 1} is not valid CSV: {error}.") from error
        except UnicodeDecodeError as error:
            raise BadInput("Save the file as CSV with the encoding UTF-8.") from error


def valid_form(number, row):
    form = OrderForm(row)
    for column, errors in form.errors.items():
        place = f"Row {number}, column {column}" if column in COLUMNS else f"Row {number}"
        raise BadInput(f"{place}: {errors[0]}")
    return form
