"""Builds JSON Schemas (2020-12) for the published descriptions of the API and the protocols.

`response_object` and `open_object` allow further members, and `request_object` and `exact_object` do not.
"""

from collections.abc import Iterable, Sequence
from typing import Any, Final

import msgspec

Schema = dict[str, Any]

STRING: Final[Schema] = {"type": "string"}
INTEGER: Final[Schema] = {"type": "integer"}
BOOLEAN: Final[Schema] = {"type": "boolean"}


def ref(name: str) -> Schema:
    return {"$ref": f"#/components/schemas/{name}"}


def declared(*declarations: Any, ref_template: str = "#/components/schemas/{name}") -> dict[str, Schema]:
    """Returns the schemas of msgspec structs, by name."""
    _, components = msgspec.json.schema_components(declarations, ref_template=ref_template)
    return {name: _published(schema) for name, schema in components.items()}


def _published(schema: Schema) -> Schema:
    """Removes what only concerns Python: the class's name and docstring, and the defaults that mean "omitted"."""
    properties = {
        name: {key: value for key, value in member.items() if key != "default" or value not in (None, [])}
        for name, member in schema["properties"].items()
    }
    kept = {key: value for key, value in schema.items() if key not in ("title", "description") and value != []}
    return {**kept, "properties": properties}


def integer(minimum: int, maximum: int | None = None, **more: Any) -> Schema:
    return {"type": "integer", "minimum": minimum, **({} if maximum is None else {"maximum": maximum}), **more}


def text(minimum: int, maximum: int, **more: Any) -> Schema:
    return {"type": "string", "minLength": minimum, "maxLength": maximum, **more}


def request_object(required: Sequence[str] = (), /, **properties: Schema) -> Schema:
    schema: Schema = {"type": "object", "properties": properties, "additionalProperties": False}
    return {**schema, "required": list(required)} if required else schema


def response_object(optional: Sequence[str] = (), /, **properties: Schema) -> Schema:
    """All members but the `optional` ones are present. Later versions may add members."""
    required = [name for name in properties if name not in optional]
    return {"type": "object", "properties": properties, "required": required}


def open_object(required: Schema, optional: Schema | None = None) -> Schema:
    return {"type": "object", "properties": {**required, **(optional or {})}, "required": list(required)}


def exact_object(required: Schema) -> Schema:
    return {**open_object(required), "additionalProperties": False}


def nullable(schema: Schema) -> Schema:
    return {"anyOf": [schema, {"type": "null"}]}


def array_of(items: Schema) -> Schema:
    return {"type": "array", "items": items}


def page(items: Schema) -> Schema:
    return response_object(items=array_of(items), next_cursor=nullable(STRING))


def one_of(values: Iterable[str], **more: Any) -> Schema:
    return {"type": "string", "enum": list(values), **more}


def described(schema: Schema, description: str) -> Schema:
    return {**schema, "description": description}
