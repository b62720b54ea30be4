from orbit_sdk.contrib.django import task


@task
def child(): ...


@task(takes_context=True, steps=True)
def parent(context):
    for priority in (-10, 0, 1):
        context.publish(child.using(priority=priority))
    context.wait_for("approved")
