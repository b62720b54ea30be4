import os
import requests
from orbit_sdk import Snooze
from orbit_sdk.contrib.django import task


@task(retry=5)
def call():
    response = requests.get(os.environ["API"], timeout=60)
    if response.status_code == 429:
        raise Snooze(response.headers.get("Retry-After", 30), hold="queue")
    response.raise_for_status()


def main():
    results = [call.enqueue() for _ in range(300)]
    print(*{result.wait(200).status for result in results})
