"""The module `jobs.tasks` of a project whose tasks outlast every drain. Each notes when its code last ran."""

import asyncio
import atexit
import subprocess
import sys
import time
from pathlib import Path

from celery import shared_task
from django.db import connection

from orbit_sdk.contrib.django import task

EXIT_SECONDS = 1.5
atexit.register(lambda: time.sleep(EXIT_SECONDS if Path("slow-exit").exists() else 0))


def beat(name):
    Path(f"{name}.beat").touch()


def run_forever(name):
    while True:
        beat(name)
        time.sleep(0.02)


@task(retry=10)
def export(name):
    run_forever(name)


@task
def once(name):
    run_forever(name)


@task(retry=10)
async def in_coroutine(name):
    while True:
        beat(name)
        await asyncio.sleep(0.02)


@task(retry=10, process=True)
def in_process(name):
    run_forever(name)


@task(retry=10)
def with_program(name):
    subprocess.run([sys.executable, str(Path(__file__).with_name("beats.py")), name], check=True)


@task(retry=10, atomic=True)
def in_transaction(name):
    run_forever(name)


@task(retry=10, sequence_key=lambda name: name)
def in_sequence(name):
    run_forever(name)


@task(retry=10, sequence_key=lambda name: name, timeout=5)
def stuck_in_sequence(name):
    run_forever(name)


def rows_of(query):
    with connection.cursor() as cursor:
        cursor.execute(query)
        return cursor.fetchall()


def write_invoice(name):
    """Write an invoice unless there is one. The first INSERT is slow, and goes on without its client."""
    seconds = 0 if Path(f"{name}.beat").exists() else 12
    with connection.cursor() as cursor:
        cursor.execute("SELECT 1 FROM invoices WHERE name = %s", [name])
        if not cursor.fetchall():
            beat(name)
            cursor.execute("INSERT INTO invoices SELECT %s FROM pg_sleep(%s)", [name, seconds])


@task(retry=10)
def invoice(name):
    write_invoice(name)


@task(retry=10, process=True)
def invoice_in_process(name):
    write_invoice(name)


@shared_task(acks_late=True)
def invoice_of_celery(name):
    write_invoice(name)


@task(timeout=5)
def lock_and_hang(name):
    rows_of("SELECT GET_LOCK(DATABASE(), 600)")
    run_forever(name)


@task(timeout=0.1)
def hang():
    time.sleep(600)


@shared_task(acks_late=True)
def of_celery(name):
    run_forever(name)
