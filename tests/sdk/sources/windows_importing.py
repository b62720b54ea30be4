import django
import importlib
import pkgutil
import orbit_sdk
from django.conf import settings

settings.INSTALLED_APPS.append("django.contrib.admin")
django.setup()
for module in pkgutil.walk_packages(orbit_sdk.__path__, "orbit_sdk."):
    if not module.name.endswith((".__main__", ".reaper")):  # These are programs, and only Linux starts the second.
        importlib.import_module(module.name)
