"""JSON Schemas of the API's objects (2020-12, the dialect of OpenAPI 3.1).

The schemas of responses only describe them: `responses/documents.py` builds them, and tests compare the two. The schema
of a request is also used at run time, when `Endpoint.fields` checks a body for missing and unknown members.
"""

from typing import Final

from tasks_app.api.description.schema_components import common, controls, plans, queues, tasks, workers
from tasks_app.wire.json_schema import Schema

# In the order of the published document: tasks first, shared schemas last.
COMPONENTS: Final[dict[str, Schema]] = {
    **tasks.SCHEMAS,
    **controls.SCHEMAS,
    **queues.SCHEMAS,
    **plans.SCHEMAS,
    **queues.STATISTICS,
    **workers.SCHEMAS,
    **common.SCHEMAS,
}
