import logging
import os
import wsgiref.util
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.urls import path
from django.utils.log import AdminEmailHandler


class PrintedMail(AdminEmailHandler):
    def send_mail(self, subject, message, **options):
        print(subject, message, options)


urlpatterns = [path("", lambda request: 1 / 0)]
application = get_wsgi_application()
logging.getLogger("django").handlers = [PrintedMail(include_html=True)]
for settings.DEBUG in (False, True):
    request = dict(os.environ)  # as runserver does
    wsgiref.util.setup_testing_defaults(request)
    print(*application(request, lambda *arguments: None))
