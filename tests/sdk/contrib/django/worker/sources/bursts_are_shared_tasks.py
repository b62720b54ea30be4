import os
import time
from orbit_sdk.contrib.django import task


@task
def render(number):
    while not os.path.exists("release"):
        time.sleep(0.1)
