"""Tasks and scenarios in plain Celery. `celery_oracle` copies these modules into the app `jobs` of a project."""
