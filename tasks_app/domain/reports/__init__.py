"""Read-only reports for the admin site and the API."""
