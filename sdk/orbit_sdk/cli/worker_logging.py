"""Sets up logging for `orbit worker`, unless the loaded program has done so."""

import logging

from orbit_sdk.encoding.terminal_text import escape_text
lazy from orbit_sdk.worker.reporting import events
lazy from orbit_sdk.worker.reporting.child_logging import repeat_in_children
lazy from orbit_sdk.worker.reporting.json_output import use_json_output


def set_up_logging(*, as_json: bool) -> None:
    _set_up_process(as_json=as_json)
    repeat_in_children(_set_up_process, as_json=as_json)


def _set_up_process(*, as_json: bool) -> None:
    root = logging.getLogger()
    if not root.handlers:
        handler = logging.StreamHandler()
        if not as_json:
            handler.setFormatter(_EscapingFormatter("%(asctime)s %(levelname)s %(name)s: %(message)s"))
        if events.configured_level() == logging.NOTSET:
            handler.addFilter(_is_notable)
        # WARNING is the root logger's default, so only another level counts as the program's choice.
        logging.basicConfig(level=logging.INFO if root.level == logging.WARNING else root.level, handlers=[handler])
        logging.getLogger("httpx2").setLevel(logging.WARNING)  # It logs each request.
    if as_json:
        use_json_output()


def _is_notable(record: logging.LogRecord) -> bool:
    """Drop the worker's event records below WARNING, such as the one for each connection.

    This is a filter, because a level on the worker's logger would also hide the status lines that the worker prints.
    """
    return record.name != events.logger.name or record.levelno >= logging.WARNING


class _EscapingFormatter(logging.Formatter):
    """Escapes log messages and tracebacks, which often quote a task's payload."""

    def format(self, record: logging.LogRecord) -> str:
        return escape_text(super().format(record))
