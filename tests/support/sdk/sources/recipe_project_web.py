# A threaded web server. It also evaluates each line of its input, and prints the value as JSON.
# ruff: noqa: E402, F401
import json
import os
import sys
import threading

from django.core.wsgi import get_wsgi_application

os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
application = get_wsgi_application()

import shop.tasks
from django.contrib.auth.models import User
from django.core.servers.basehttp import ThreadedWSGIServer, WSGIRequestHandler
from django.test import Client


def log_in(name):
    """Return the session cookie of a user, who is created if necessary."""
    user, _ = User.objects.get_or_create(username=name, email=f"{name}@example.com")
    client = Client()
    client.force_login(user)
    return {"sessionid": client.cookies["sessionid"].value}


server = ThreadedWSGIServer(("127.0.0.1", 0), WSGIRequestHandler)
server.set_app(application)
threading.Thread(target=server.serve_forever, daemon=True).start()
for line in sys.stdin:
    print(json.dumps(eval(line)), flush=True)
