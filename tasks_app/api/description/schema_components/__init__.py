"""JSON Schemas of the API's objects (2020-12, the dialect of OpenAPI 3.1).

Those of objects are derived from `responses/shapes.py`, and `@operation` adds that of its body. The modules here
describe the rest: stored JSON and the results of requests. Tests compare them with the responses.
"""

from typing import Final

from tasks_app.api.description.schema_components import common, results
from tasks_app.api.responses.shapes import SHAPES
from tasks_app.wire.json_schema import Schema, declared

COMPONENTS: Final[dict[str, Schema]] = {**declared(*SHAPES), **results.SCHEMAS, **common.SCHEMAS}
