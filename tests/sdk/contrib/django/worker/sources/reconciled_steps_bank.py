# ruff: noqa: ASYNC240
import os
import signal
from orbit_sdk import Done, NotDone
from orbit_sdk.contrib.django.models import OutboxEntry


def charge(reference):
    open(f"{reference}.charge", "x").close()
    os.kill(os.getpid(), signal.SIGKILL)


async def find(reference):
    return Done([reference, await OutboxEntry.objects.acount()]) if os.path.exists(f"{reference}.charge") else NotDone()
