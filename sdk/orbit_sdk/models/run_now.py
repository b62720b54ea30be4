"""The result of making the tasks that match a filter due."""

from dataclasses import dataclass
from datetime import datetime

from orbit_sdk.encoding.typed_json import Model


@dataclass(frozen=True)
class RunNowResult(Model):
    """What `run_tasks_now()` did."""

    matched: int
    made_due: int  #: 0 after a dry run; otherwise, the other matches started or ended before their turn
    as_of: datetime  #: tasks that were submitted or ran after this time were not included
