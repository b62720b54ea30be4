import asyncio
import time
from asgiref.sync import sync_to_async
from django.http import HttpResponse
from django.urls import path
from jobs.tasks import counts, echo


def blocking(request, number):
    if number % 2:
        counts()
        time.sleep(0.2)
    return HttpResponse(echo.delay(number).id)


async def awaiting(request, number):
    if number % 2:
        await sync_to_async(counts)()
        await asyncio.sleep(0.2)
    return HttpResponse(echo.delay(number).id)


urlpatterns = [path(f"{view.__name__}/<int:number>", view) for view in (blocking, awaiting)]
