"""Creates failed tasks and reads the details of refusals."""

from typing import Any

import pytest

from tasks_app.contract.rulings import Report
from tasks_app.errors import InvalidArgument
from tests.tasks_app import factories
from tests.tasks_app.factories import Tenant


def failed(tenant: Tenant, *, error_details: str | None = None, handler: str = "h", **fields: Any) -> str:
    task_id = factories.submit(tenant, handler=handler, **fields)
    factories.finish(factories.run_one(tenant, handlers=(handler,)), Report.FAILED, error_details=error_details)
    return task_id


def details_of(act, *args, **kwargs) -> list[dict[str, object]]:
    with pytest.raises(InvalidArgument) as caught:
        act(*args, **kwargs)
    return caught.value.details
