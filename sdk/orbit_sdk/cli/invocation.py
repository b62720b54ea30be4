"""The state that all commands share: the global options, the client, and how results are printed.

Where the terminal is too narrow for a table, each row is printed as a block, so that nothing is cut off.
"""

import codecs
import enum
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from datetime import datetime
from functools import cached_property
from typing import Any, TextIO, TypeVar

from rich.cells import cell_len
from rich.console import Console, Group, RenderableType
from rich.padding import Padding
from rich.table import Table
from rich.text import Text

from orbit_sdk.cli.project import Project
from orbit_sdk.client.answers import Page
from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.client.discovered import DiscoveredCredentials
from orbit_sdk.client.queue_names import with_queue_lookup
from orbit_sdk.client.transport import HttpTransport, Transport
from orbit_sdk.credentials import Credentials
from orbit_sdk.encoding.jsoncodec import Numbers, decode, encode_text
from orbit_sdk.encoding.safe_text import escape_line, escape_text, escape_to_ascii
from orbit_sdk.encoding.wire import Call, Request, Response
from orbit_sdk.errors import ConfigError, ConnectionLost, OrbitError

T = TypeVar("T")
Rows = Iterable[Sequence[object]]

_GAP = 2  # columns between two cells, and how far the lines of a block are indented
NOTHING = "-"


class ExitCode(enum.IntEnum):
    OK = 0
    REFUSED = 1  # The server refused the request, or the task did not succeed.
    USAGE = 2
    UNKNOWN = 3  # the outcome is not known, or not yet


class _RecordingTransport:
    """Keeps the last response, so that `--json` can print it unchanged."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport

    def close(self) -> None:
        self._transport.close()

    def send(self, request: Request, *, timeout: float) -> Response:
        self.last = self._transport.send(request, timeout=timeout)
        return self.last


class _FirstPageClient(OrbitClient):
    def _items(self, call: Call[Page[T]] | None) -> Iterator[T]:
        """Fetch one page. This replaces the method through which all of the client's lists follow their cursors."""
        return iter(self.call(call).items if call else ())


class Invocation:
    def start(self, *, json: bool, timeout: float, project: Project | None = None) -> None:
        """Begin a run. The root command calls this before any other command, in place of a constructor."""
        vars(self).clear()
        self.json = json
        self.timeout = timeout
        self.project = project
        self.program = "orbit" if project is None else project.program
        self.console = Console(highlight=False)

    @cached_property
    def credentials(self) -> Credentials:
        credentials = Credentials.from_env() if self.project is None else self.project.credentials()
        if isinstance(credentials, DiscoveredCredentials):
            # These are a project's own servers, whose addresses can change. Use the first one that is running.
            try:
                credentials = replace(credentials, url=credentials.nodes.urls()[0])
            except ConnectionLost as error:  # Nothing was sent, so there is no unknown outcome to retry.
                raise ConfigError(str(error)) from None
        return with_queue_lookup(credentials, timeout=self.timeout)

    def queue_name(self, queue_id: str) -> str:
        name = self.credentials.queue_name(queue_id)
        is_in_credentials = name != queue_id
        if is_in_credentials or self.json:
            return name
        names = self._names_in_orbit
        if names is None:
            return name
        if queue_id not in names:
            names[queue_id] = self._name_of_deleted_queue(queue_id)
        return names[queue_id]

    def _name_of_deleted_queue(self, queue_id: str) -> str:
        with OrbitClient.from_credentials(self.credentials, timeout=self.timeout) as client:
            try:
                return client.get_queue(queue_id).name
            except OrbitError:  # The id identifies the queue just as well.
                return queue_id

    @cached_property
    def _names_in_orbit(self) -> dict[str, str] | None:
        # This uses its own client, because a request through `self.client` would replace `last_data`.
        with OrbitClient.from_credentials(self.credentials, timeout=self.timeout) as client:
            try:
                return {queue.queue_id: queue.name for queue in client.list_queues(page_size=200)}
            except OrbitError:
                return None

    @cached_property
    def _transport(self) -> _RecordingTransport:
        if isinstance(self.credentials, DiscoveredCredentials):
            return _RecordingTransport(self.credentials.nodes.transport())
        return _RecordingTransport(HttpTransport(self.credentials))

    @cached_property
    def client(self) -> OrbitClient:
        return OrbitClient(credentials=self.credentials, timeout=self.timeout, transport=self._transport)

    @cached_property
    def one_page(self) -> OrbitClient:
        return _FirstPageClient(credentials=self.credentials, timeout=self.timeout, transport=self._transport)

    @property
    def last_data(self) -> Any:
        """The `data` of the last response, every number as it was sent."""
        return decode(self._transport.last.body, numbers=Numbers.LITERAL)["data"]

    def show(self, text: str, *, data: Any = None) -> None:
        if self.json:
            self.show_json(data)
        else:
            self.line(text)

    def show_json(self, data: Any = None) -> None:
        print_json(self.last_data if data is None else data, sys.stdout)

    def show_table(self, headers: Sequence[str], rows: Rows, *, data: Any = None) -> None:
        if self.json:
            self.show_json(data)
        elif self.console.is_terminal:
            self.console.print(render_table(headers, rows, width=self.console.width))
        else:
            for row in [headers, *rows]:
                print("\t".join(map(cell_text, row)))

    def show_page(self, headers: Sequence[str], rows: Rows) -> None:
        self.show_table(headers, rows)
        if not self.json and (cursor := self.last_data.get("next_cursor")) is not None:
            self.line(f"more: --cursor {cursor}")

    def line(self, text: str) -> None:
        self.console.print(Text(escape_text(text)), soft_wrap=True)

    def warn(self, message: str) -> None:
        if self.json:
            print_json({"warning": {"message": message}}, sys.stderr)
        else:
            print(escape_line(f"orbit: warning: {message}"), file=sys.stderr)

    def spinner(self, text: str) -> AbstractContextManager[object]:
        """The spinner is on standard error, so that it never mixes with results."""
        stderr = Console(stderr=True, highlight=False)
        return stderr.status(Text(escape_line(text))) if stderr.is_terminal and not self.json else nullcontext()


def print_json(value: Any, stream: TextIO) -> None:
    """Print one line of JSON. It is pure ASCII unless the stream is UTF-8, so that no encoding changes its value."""
    is_utf8 = codecs.lookup(stream.encoding or "utf-8").name == "utf-8"
    escape = escape_line if is_utf8 else escape_to_ascii
    print(escape(encode_text(value)), file=stream, flush=True)


invocation = Invocation()


def cell_text(value: object) -> str:
    if value is None:
        return NOTHING
    if isinstance(value, datetime):
        return value.strftime("%Y-%m-%d %H:%M:%SZ")
    return escape_line(str(value).replace("\t", " ").replace("\n", " "))


def render_table(headers: Sequence[str], rows: Iterable[Sequence[object]], *, width: int) -> RenderableType:
    """`width` is in terminal columns."""
    texts = [[cell_text(cell) for cell in row] for row in rows]
    if not texts:
        return Text("nothing", style="dim")
    widest = [max(map(cell_len, column)) for column in zip(headers, *texts, strict=True)]
    if sum(widest) + _GAP * (len(widest) - 1) > width:
        return Group(*(_block(headers, row) for row in texts))
    table = Table(*headers, box=None, pad_edge=False, padding=(0, _GAP, 0, 0), header_style="bold")
    for row in texts:
        table.add_row(*map(Text, row))
    return table


def _block(headers: Sequence[str], row: Sequence[str]) -> Group:
    rest = [f"{header} {cell}" for header, cell in zip(headers[1:], row[1:], strict=True) if cell not in ("", NOTHING)]
    heading = Text(row[0], style="bold", overflow="fold")
    return Group(heading, Padding(Text(" · ".join(rest), overflow="fold"), (0, 0, 0, _GAP)))
