from django.apps import AppConfig


class OrbitProjectConfig(AppConfig):
    name = "orbit_project"
    verbose_name = "Orbit"
