"""What a suspended workflow waits for."""

from dataclasses import dataclass
from datetime import datetime


@dataclass(frozen=True)
class WaitingFor:
    """What a workflow waits for. It resumes at whichever comes first."""

    signals: tuple[str, ...] = ()  #: the names of the signals
    children: bool = False  #: whether it waits for its children to end
    until: datetime | None = None  #: the end of a sleep, or the timeout of a wait
