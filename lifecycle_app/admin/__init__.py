"""Admin pages for operation intents, downloads and storage nodes."""

from lifecycle_app.admin import intents, pages
