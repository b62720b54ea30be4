"""How `make` treats a `.venv` that does not work."""

import pytest

from tools import environment
from tools.steps import StepFailed


def test_an_environment_that_is_only_linked_to_is_never_emptied(monkeypatch, tmp_path):
    (kept := tmp_path / "elsewhere" / "kept").mkdir(parents=True)
    (tmp_path / ".venv").symlink_to(kept.parent)
    for name, path in {"VENV": ".venv", "PYTHON": ".venv/bin/python", "INSTALL_LOG": "log"}.items():
        monkeypatch.setattr(environment, name, tmp_path / path)

    with pytest.raises(StepFailed):
        environment.ensure([])
    assert kept.exists()
