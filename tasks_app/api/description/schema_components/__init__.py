"""JSON Schemas of the API's stored JSON and results (2020-12, the dialect of OpenAPI 3.1).

The schemas of objects and request bodies are derived from their declarations instead.
"""

from typing import Final

from tasks_app.api.description.schema_components import common, results
from tasks_app.api.responses.shapes import SHAPES
from tasks_app.wire.json_schema import Schema, declared

COMPONENTS: Final[dict[str, Schema]] = {**declared(*SHAPES), **results.SCHEMAS, **common.SCHEMAS}
