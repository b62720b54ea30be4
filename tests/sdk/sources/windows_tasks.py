from orbit_sdk.contrib.django import task
from shop import app

seen = []


@task(atomic=True, timeout=60, process=True)
def confirm():
    seen.append("confirm")


@task
async def notify():
    seen.append("notify")


@app.task(soft_time_limit=60)
def ship():
    seen.append("ship")
