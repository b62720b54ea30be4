from django.utils import translation
from orbit_sdk import Debounce
from orbit_sdk.contrib.django import task

from shop.models import Tenant
from shop.tenants import current_tenant, use_tenant


@task(retry=3, debounce=Debounce(lambda order_id: str(order_id), wait=5), tags=lambda order_id: f"order:{order_id}")
def reindex(order_id):
    print(f"indexing order {order_id} of {current_tenant()}")


@task(retry=3)
def clean_up():
    print(f"cleaning up for {current_tenant()}")


@task(schedule="0 3 * * *", atomic=True)
def clean_up_all():
    for tenant in Tenant.objects.all():
        with use_tenant(tenant.subdomain):
            clean_up.enqueue()


@task(retry=3, unique=True, ignore_in_keys=["language"], tags=lambda order_id: f"order:{order_id}")
def render_invoice(order_id, *, language):
    with translation.override(language):
        print(f"rendering invoice {order_id} in {translation.get_language()}")
