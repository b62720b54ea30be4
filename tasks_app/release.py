"""The server's version."""

from tasks_app.shared.version import VERSION as VERSION
