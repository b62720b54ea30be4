from django.apps import AppConfig
from django.utils.translation import gettext_lazy as _


class WorkersAppConfig(AppConfig):
    name = "workers_app"
    verbose_name = _("Workers")

    def ready(self) -> None:
        from tasks_app.domain.queries.wait_reasons import register_worker_lookup
        from tasks_app.domain.upkeep.observation import register_attention_kind
        from workers_app.connected_workers import connected_workers, unresponsive_workers

        # `tasks_app` may not import this app, so it is given these functions.
        register_worker_lookup(connected_workers)
        register_attention_kind("silent_workers", unresponsive_workers)
