"""Routes HTTP requests to Django and holds long polls."""
