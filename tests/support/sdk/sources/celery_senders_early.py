import os
from django.apps import AppConfig
from django.db import connection


class Early(AppConfig):
    name = "early"

    def ready(self):
        if "SEND_EARLY" in os.environ:
            from jobs import app

            app.send_task("late.unimported", task_id="early-by-name")
            from jobs.tasks import echo

            echo.apply_async([1], task_id="early")
            self.is_connected = connection.connection is not None
