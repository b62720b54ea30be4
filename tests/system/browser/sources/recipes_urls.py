# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F821
from django.http import HttpResponse
from django.template import RequestContext, Template
from shop import views

FORM = '<form method="post" action="/export/">{% csrf_token %}<button name="id" value="1">Export</button></form>'
urlpatterns += [
    *views.urlpatterns,
    path("", lambda request: HttpResponse(Template(FORM).render(RequestContext(request)))),
    path("export/", views.start_export),
    path("jobs/", views.my_jobs),
]
