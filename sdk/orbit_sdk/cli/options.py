"""Options that commands of several groups take."""

from typing import Annotated

from typer import Option

Key = Annotated[str, Option(help="Your idempotency key.")]
Queue = Annotated[str | None, Option(help="Name or id.")]
Limit = Annotated[int, Option(min=1, max=200)]
Cursor = Annotated[str | None, Option(help="Where the page before ended.")]
NewPriority = Annotated[int | None, Option(help="Kept unless given.")]
