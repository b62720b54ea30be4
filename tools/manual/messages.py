"""Writes the messages of the worker protocol as Markdown, from its published JSON Schema."""

import json
from typing import Any

from tools.manual.markdown import table

Schema = dict[str, Any]


def messages(schema: Schema) -> str:
    """Returns a section for each message, and for each object that messages contain."""
    definitions = schema["$defs"]
    return "".join(_section(name, definition) for name, definition in definitions.items())


def _section(name: str, definition: Schema) -> str:
    forms = definition.get("oneOf", [definition])
    if all("$ref" in form for form in forms):
        return f"\n## {name}\n\nA message is one of these: {', '.join(_type(form) for form in forms)}.\n"
    tables = (table(["Field", "Type", "Required", "Notes"], _fields(form)) for form in forms)
    return f"\n## {name}\n" + "\nOr:\n".join(tables)


def _fields(form: Schema) -> list[list[str]]:
    return [
        [f"`{name}`", _type(field), "yes" if name in form.get("required", ()) else "", _notes(field)]
        for name, field in form["properties"].items()
    ]


def _type(field: Schema) -> str:
    match field:
        case {"$ref": reference}:
            name = reference.rpartition("/")[2]
            return f"[{name}](#{name})"
        case {"const": value}:
            return f"`{_literal(value)}`"
        case {"enum": values}:
            return ", ".join(f"`{value}`" for value in values)
        case {"oneOf": forms}:
            return " or ".join(_type(form) for form in forms)
        case {"items": item}:
            return f"list of {_type(item)}"
        case _:
            return str(field.get("type", "any JSON"))


def _notes(field: Schema) -> str:
    notes = [field.get("description", "")]
    if "const" not in field:
        for keyword, unit in (("maximum", ""), ("maxLength", " characters"), ("maxItems", " items")):
            if keyword in field:
                notes.append(f"At most {field[keyword]:,}{unit}.")
    if field.get("default", "") != "":
        notes.append(f"The default is `{_literal(field['default'])}`.")
    return " ".join(notes).strip()


def _literal(value: object) -> str:
    return value if isinstance(value, str) else json.dumps(value)
