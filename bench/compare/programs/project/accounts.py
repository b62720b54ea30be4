"""The task of the sustained workload."""

import time

from django.db.models import F

from bench.compare.programs.project.models import Account
from bench.compare.programs.work import CREDIT_SECONDS, credit_of, record_start


def credit(number: int) -> None:
    seconds = record_start(number, CREDIT_SECONDS)
    account_id, amount = credit_of(number)
    account = Account.objects.get(pk=account_id)
    time.sleep(seconds)
    Account.objects.filter(pk=account.pk).update(balance=F("balance") + amount)
