# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F821
import threading
from django.db import connection, transaction
from orbit_sdk import Done, NotDone


def effect(name):
    with open("effects.txt", "a") as file:
        file.write(name + " ")
    return name


def find(name):
    return Done(name) if name in Path("effects.txt").read_text().split() else NotDone()


@task
def mail(name):
    return effect(name)


@task(reconcile=find, reconcile_after=1)
def charge(name):
    return effect(name)


@task(steps=True, takes_context=True)
def order(context, name):
    while name == "order-0" and not Path("backed-up").exists():  # The backup has no step of this one.
        time.sleep(0.05)
    context.using(once=True, reconcile=find, reconcile_after=1).step("pay", effect, name)
    context.gather([context.child(charge, args=(f"child-{name}",))])
    if name == "order-101":  # No backup can fall between this call and the end of the task.
        charge.enqueue(f"fee-{name}")
    return name


@task(atomic=True)
def credit(name):
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO credits VALUES (%s)", [name])
    charge.enqueue(f"fee-{name}")
    return name


def place(number):
    with transaction.atomic(), connection.cursor() as cursor:
        for job in (mail, charge, order, credit):
            name = f"{job.name}-{number}"
            cursor.execute("INSERT INTO placed VALUES (%s, %s)", [name, job.enqueue(name).id])


def load():
    for number in range(1, 12):
        place(number)
        time.sleep(0.2)
        if Path("backed-up").exists():
            break
    connection.close()


loader = threading.Thread(target=load)
