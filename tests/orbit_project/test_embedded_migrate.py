"""What an embedded node reports while it migrates."""

import os
import socket

from django.db.models.signals import ModelSignal

from orbit_project.management.commands import orbit_embedded


def test_a_retried_migration_keeps_its_number_and_does_not_wait_for_itself(monkeypatch):
    ours, theirs = socket.socketpair()
    pre_migrate = ModelSignal()
    monkeypatch.setattr(orbit_embedded, "pre_migrate", pre_migrate)
    monkeypatch.setattr("sys.stdin", theirs)
    parent = orbit_embedded.Parent(os.getppid())
    step = orbit_embedded.UninterruptedMigrate(parent).migration_progress_callback

    with ours, theirs, parent._channel:
        pre_migrate.send(None, plan=["first", "second"])
        step("apply_start", "first")
        step("apply_success", "first")
        step("apply_start", "second")
        pre_migrate.send(None, plan=["second"])
        step("apply_start", "second")
        step("apply_success", "second")
        lines = ours.recv(4096).decode().splitlines()

    assert lines == ["migrating 1 2 first", "migrating 2 2 second", "migrating 2 2 second", "migrated 2"]
    assert not parent.uninterrupted.locked()
