from django.core.mail import send_mail

from shop.models import Job, Note

PAGE_BYTES = 20_000


def read_page(job_id, page):
    with Job.objects.get(pk=job_id).document.open() as document:
        document.seek(page * PAGE_BYTES)
        return document.read(PAGE_BYTES).decode(errors="replace").replace("\0", "")


def add_note(job_id, text):
    Note.objects.create(job_id=job_id, text=text)
    return "Noted."


def propose_mail(job_id, to, text):
    Job.objects.filter(pk=job_id).update(draft=f"To: {to}\n\n{text}")


def send_reply(to, text):
    send_mail("About your document", text, None, [to])
    return "Sent."


def discard_work(job_id):
    Note.objects.filter(job_id=job_id).delete()
    Job.objects.filter(pk=job_id).update(text="", draft="", is_stopped=True)
