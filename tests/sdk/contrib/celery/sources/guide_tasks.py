from celery import shared_task
from django.db.models import F
from jobs.models import Account


@shared_task
def send_receipt(account_id, cents):
    Account.objects.filter(pk=account_id).update(receipts=F("receipts") + 1)
