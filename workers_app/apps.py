from django.apps import AppConfig
from django.utils.translation import gettext_lazy as _


class WorkersAppConfig(AppConfig):
    name = "workers_app"
    verbose_name = _("Workers")

    def ready(self) -> None:
        from tasks_app.domain.tasks.wait_reasons import know_workers_by
        from tasks_app.domain.upkeep.observation import register_need
        from workers_app.connected_workers import connected_workers, silent_workers

        know_workers_by(connected_workers)
        register_need("silent_workers", silent_workers)
