import os

SECRET_KEY = "a key for this test, with more than 32 characters"
INSTALLED_APPS = ["orbit_sdk.contrib.django"]
ALLOWED_HOSTS, ROOT_URLCONF = ["*"], "__main__"
QUEUE_DATABASE = os.environ["QUEUE_DATABASE"]
NODE = {"DATABASE_URL": QUEUE_DATABASE, "SETTINGS": {"ORBIT_OUTBOXES": f"shop/live={QUEUE_DATABASE}"}}
TASKS = {"default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "OPTIONS": {"NODE": NODE}}}
