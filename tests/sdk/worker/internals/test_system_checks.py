"""`manage.py check` warns about each library that would fail only later, in a worker or in the server."""

import pkgutil
import sys
from importlib import metadata
from types import SimpleNamespace

import psycopg  # noqa: F401 (as the backend of a project with a pool does)
import pytest
from django.core.checks import Tags, run_checks

from orbit_sdk.worker.internals import python
from tests.support.server import ROOT

POOLED = {"default": {"ENGINE": "django.db.backends.postgresql", "OPTIONS": {"pool": True}}}


def warnings(**options):
    found = run_checks(tags=[Tags.compatibility], **options)
    assert not any(one.is_serious() for one in found)
    return "\n".join(f"{one.id} {one.msg}" for one in found)


def test_an_untested_python_is_reported(monkeypatch):
    assert warnings() == ""

    monkeypatch.setattr(python, "NEWEST_TESTED", (3, sys.version_info.minor - 1))

    assert f"orbit_sdk.W040 Python 3.{sys.version_info.minor} (cpython) is untested" in warnings()


@pytest.mark.parametrize(
    ("owner", "name"),
    [
        ("atexit", "_clear"),
        ("multiprocessing.util", "_run_after_forkers"),
        ("django.utils.autoreload", "get_child_arguments"),
        ("django.tasks.backends.immediate.ImmediateBackend", "_execute_task"),
        ("asgiref.sync.SyncToAsync", "threadlocal"),
        ("sentry_sdk", "get_client"),
    ],
)
def test_a_missing_name_is_reported(monkeypatch, owner, name):
    library = pkgutil.resolve_name(owner)
    assert warnings() == ""

    monkeypatch.delattr(library, name)

    assert warnings().startswith("orbit_sdk.W041 ")
    assert f"{owner}.{name}" in warnings()


def test_a_sentry_without_the_hook_that_masks_secrets_is_reported(monkeypatch):
    monkeypatch.delitem(pkgutil.resolve_name("sentry_sdk.consts:DEFAULT_OPTIONS"), "before_send")

    version = metadata.version("sentry-sdk")
    assert f"sentry_sdk {version} lacks sentry_sdk.consts.DEFAULT_OPTIONS.before_send," in warnings()


def test_a_pool_and_a_driver_are_reported_only_if_the_project_uses_them(monkeypatch):
    monkeypatch.setitem(sys.modules, "psycopg_pool", SimpleNamespace(ConnectionPool=SimpleNamespace))
    assert warnings() == ""

    monkeypatch.setattr("django.conf.settings.DATABASES", POOLED)
    for name in ("pymysql", "pymysql.connections"):
        monkeypatch.setitem(sys.modules, name, SimpleNamespace(Connection=SimpleNamespace))

    assert "lacks psycopg_pool.ConnectionPool._check" in warnings()
    assert "lacks pymysql.connections.Connection._sock" in warnings()


def test_the_real_pool_and_driver_pass(monkeypatch):
    pytest.importorskip("psycopg_pool")
    pytest.importorskip("pymysql")
    monkeypatch.setattr("django.conf.settings.DATABASES", POOLED)

    assert warnings() == ""


def test_a_library_that_would_stop_the_server_is_reported(settings, monkeypatch, tmp_path):
    node = {"DATABASE_URL": f"sqlite:///{tmp_path}/orbit.sqlite3"}
    settings.TASKS = {"default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "OPTIONS": {"NODE": node}}}
    monkeypatch.setenv("PYTHONPATH", f"{tmp_path}:{ROOT}")
    assert warnings(include_deployment_checks=True) == ""

    (tmp_path / "sitecustomize.py").write_text("from twisted.internet import tcp; del tcp.Port.doRead")

    found = warnings(include_deployment_checks=True)
    assert found.startswith("orbit_sdk.W042 ")
    assert "twisted.internet.tcp.Port does not use" in found
