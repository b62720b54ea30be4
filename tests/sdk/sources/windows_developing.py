import django
from django.core.management import call_command

django.setup()
call_command("check", deploy=True)
call_command("migrate", verbosity=0)

from orbit_sdk.contrib.celery.models import Revocation
from orbit_sdk.contrib.django.models import OutboxEntry
from shop.tasks import app, confirm, ship

confirm.enqueue(), ship.delay()
print(OutboxEntry.objects.count(), "enqueued")
app.control.terminate("one"), app.control.terminate("two", signal="KILL")
print(*sorted(Revocation.objects.values_list("signal", flat=True)))
app.control.terminate("three", signal="SIGUSR1")
