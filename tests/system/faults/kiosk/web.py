"""Stands in for a web process: takes orders at random moments. It rolls some back, and cancels the tasks of others."""

import itertools
import random
import sys
import time
from datetime import timedelta
from importlib import import_module
from pathlib import Path

import django
from django.db import Error, connection, transaction
from django.utils import timezone

from tests.system.faults.kiosk.kinds import ORDERED, PLAIN, RECALLED, SAFE
from tests.system.faults.restarted.journal import STOP_FILE

WEIGHTS = {PLAIN: 12, SAFE: 5, ORDERED: 1, RECALLED: 1}
ROLLED_BACK = 0.05


def main(seed: int, rate: float) -> None:
    django.setup()
    tasks, models = (import_module(f"tests.system.faults.kiosk.{name}") for name in ("tasks", "models"))
    dice, numbers = random.Random(seed), itertools.count()
    to_cancel = {}  # by number; after an error, the order may or may not exist
    while to_cancel or not Path(STOP_FILE).exists():
        time.sleep(dice.expovariate(rate))
        try:
            for number, result in list(to_cancel.items()):
                with transaction.atomic():
                    if models.Order.objects.filter(number=number).exists():
                        result.cancel()
                del to_cancel[number]
            number, (kind,) = next(numbers), dice.choices(list(WEIGHTS), WEIGHTS.values())
            with transaction.atomic():
                models.Order.objects.create(number=number, kind=kind)
                if kind == RECALLED:
                    to_cancel[number] = tasks.recalled.using(run_after=timezone.now() + timedelta(days=1)).enqueue(
                        number
                    )
                else:
                    getattr(tasks, kind).enqueue(number)
                transaction.set_rollback(dice.random() < ROLLED_BACK)
        except Error as error:
            print(f"an order is in doubt: {error}")
            connection.close()
            time.sleep(0.2)


if __name__ == "__main__":
    main(int(sys.argv[1]), float(sys.argv[2]))
