# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F821
from django.test import RequestFactory
from orbit_project.wsgi import application

application(RequestFactory().get("/healthz").environ, lambda *answer: None)
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
print("serving")
while True:
    time.sleep(0.05)
