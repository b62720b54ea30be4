"""Checks names and keys: which characters they may contain."""

from tasks_app.shared.declarations import printable_fault as printable_fault
