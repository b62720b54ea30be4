import json
import secrets
import sys
import time

import django
from django.conf import settings
from django.db import connection, transaction

from orbit_sdk import App, OrbitClient

path, options, credentials_file, url = sys.argv[1:]
database = {"ENGINE": "django.db.backends.sqlite3", "NAME": path, "OPTIONS": json.loads(options)}
settings.configure(DATABASES={"default": database})
django.setup()
client = OrbitClient.from_credentials_file(credentials_file, url=url)
queue = client.create_queue(f"counter-{secrets.token_hex(4)}").name
app = App(client=client)
modes = set()


def query(sql):
    with connection.cursor() as cursor:
        return cursor.execute(sql).fetchone()


@app.task(queue=queue, name="increment")
def increment():
    with transaction.atomic():
        (value,) = query("SELECT value FROM counter")
        time.sleep(0.01)
        query(f"UPDATE counter SET value = {value + 1}")
    modes.add(connection.transaction_mode)


query("CREATE TABLE counter AS SELECT 0 AS value")
handles = [increment.delay() for _ in range(30)]
with app.worker(concurrency=8):
    states = [client.wait_task(handle.id, timeout=60).state for handle in handles]
(total,) = query("SELECT value FROM counter")
print(f"{states.count('SUCCEEDED')} succeeded, the counter is {total}, in the modes {list(modes)}")
