"""A process imports a package's modules as they were when it called `keep_sources`."""

import importlib
import shutil
import sys

import pytest

from orbit_sdk.shared.kept_sources import keep_sources


@pytest.fixture
def package(tmp_path, monkeypatch):
    """The folder of the imported package `kept`, whose modules `kept.inner` and `kept.inner.late` are not loaded."""
    folder = tmp_path / "kept"
    (folder / "inner").mkdir(parents=True)
    (folder / "__init__.py").touch()
    (folder / "inner/__init__.py").touch()
    (folder / "inner/late.py").write_text("RELEASE = 'first'")
    (folder / ".#editor-lock.py").symlink_to("nowhere")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    importlib.import_module("kept")
    keep_sources("kept")
    yield folder
    for name in ("kept", "kept.inner", "kept.inner.late"):
        sys.modules.pop(name, None)


def test_a_replaced_module_keeps_its_code_and_leaves_no_bytecode_for_the_next_process(package):
    (package / "inner/late.py").write_text("RELEASE = 'later'")

    late = importlib.import_module("kept.inner.late")

    assert (late.RELEASE, late.__file__) == ("first", str(package / "inner/late.py"))
    assert not list(package.rglob("late*.pyc"))


def test_a_module_is_found_while_pip_has_removed_the_package(package):
    shutil.rmtree(package)

    assert importlib.import_module("kept.inner.late").RELEASE == "first"


def test_an_unchanged_module_is_left_to_pythons_own_loader(package):
    late = importlib.import_module("kept.inner.late")

    assert type(late.__loader__) is importlib.machinery.SourceFileLoader
