import sys
from pathlib import Path

import django
from django.conf import settings
from django.urls import path, reverse

Path("shop").mkdir()
Path("shop/admin.py").write_text(
    "from django.contrib.admin import AdminSite\nsite, vendors = AdminSite(), AdminSite('vendors')\n"
)
sys.path.insert(0, "")
CONTRIB = [f"django.contrib.{name}" for name in ("admin", "auth", "contenttypes")]
settings.configure(
    SECRET_KEY="k" * 50, ROOT_URLCONF="__main__", INSTALLED_APPS=["shop", *CONTRIB, "orbit_sdk.contrib.django"]
)
django.setup()
shop = sys.modules["shop.admin"]
urlpatterns = [path("staff/", shop.site.urls), path("vendors/", shop.vendors.urls)]
print(reverse("admin:orbit_outbox_outboxentry_changelist"), len(shop.vendors._registry))
