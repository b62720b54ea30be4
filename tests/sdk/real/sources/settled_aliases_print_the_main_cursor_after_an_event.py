import time
from orbit_sdk.contrib.django.models import FeedPosition
from shop.tasks import charge

charge.enqueue().wait(timeout=60)
while not FeedPosition.objects.exclude(cursor__in=["", "main"]).exists():
    time.sleep(0.05)
print(FeedPosition.objects.get(pk=1).cursor)
