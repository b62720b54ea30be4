import json

from django.core.files.storage import default_storage
from django.core.mail import send_mail
from orbit_sdk.contrib.django import task

from shop.order_files import BadInput, split, valid_form


@task(steps=True, takes_context=True, on_failure="shop.tasks.import_stopped")
def import_orders(context, name, email):
    report = import_file(context, name)
    context.using(atomic=True).step("mail", mail_report.enqueue, email, report)
    return report


def import_file(context, name):
    try:
        parts = context.step("split", split, name)
    except BadInput as error:
        return f"Nothing was imported. {error}"
    results = context.gather([context.child(import_part, args=[part]) for part in parts])
    skipped = [problem for problems in results for problem in problems]
    if skipped:
        return "\n".join([f"The file was imported, except for {len(skipped)} of its rows.", *skipped[:20]])
    return "The file was imported."


@task(atomic=True, takes_context=True, queue_name="bulk")
def import_part(context, part):
    with default_storage.open(part) as file:
        rows = json.load(file)
    problems = []
    for number, row in rows:
        context.raise_if_cancelled()
        try:
            valid_form(number, row).save()
        except BadInput as error:
            problems.append(str(error))
    return problems


@task
def mail_report(email, report):
    send_mail("Your import has ended", report, None, [email])


@task
def import_stopped(name, email, state):
    subject = "Your import was canceled" if state == "CANCELED" else "Your import failed"
    send_mail(subject, "Some orders may have been imported.", None, [email])
