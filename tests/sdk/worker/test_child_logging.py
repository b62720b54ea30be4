"""The logging that `orbit worker` sets up also applies in its children."""

from pathlib import Path

import pytest

from tests.sdk.fake_node import FakeNode
from tests.support.programs import program_source
from tests.support.sdk.worker_programs import program

HANDLERS = program_source(__file__, "child_logging_handlers")
COMMAND = """
from orbit_sdk.cli import main

if __name__ == "__main__":
    main()
"""


@pytest.mark.slow
@pytest.mark.parametrize(("flags", "line"), [((), "INFO shop: hello"), (("--json",), '"shop", "message": "hello"')])
def test_a_handler_in_a_process_logs_like_its_worker(
    node: FakeNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, flags: tuple[str, ...], line: str
) -> None:
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE", raising=False)
    (tmp_path / "shop.py").write_text(HANDLERS)
    (path := tmp_path / "command.py").write_text(COMMAND)

    with program(node, tmp_path, "worker", "shop", *flags, path=path) as process:
        node.report_of(node.submit("say", "hello"))
        process.terminate()
        _, errors = process.communicate()

    assert errors.count(line) == 1, errors
