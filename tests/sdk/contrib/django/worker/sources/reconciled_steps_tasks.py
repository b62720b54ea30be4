import uuid
from orbit_sdk.contrib.django import task


@task(takes_context=True, steps=True)
async def checkout(context):
    from shop import bank  # The process that is asked has not imported it.

    return await context.using(once=True, reconcile=bank.find).step("charge", bank.charge, uuid.uuid4().hex)
