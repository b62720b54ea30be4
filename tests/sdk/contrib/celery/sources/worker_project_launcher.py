# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F401
import django
import jobs
from celery.__main__ import main
from django.conf import settings

settings.LAUNCHED = "by the launcher"
if __name__ == "__main__":
    main()
