"""Installs Django's admin with Orbit's site class."""

from django.contrib.admin import apps


class OperatorsSiteConfig(apps.AdminConfig):
    default_site = "orbit_project.operators_site.site.OperatorsSite"
