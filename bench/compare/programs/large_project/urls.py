"""An API for each model. A worker loads it when it runs Django's system checks."""

from rest_framework import routers, serializers, viewsets

from bench.compare.programs.large_project.models import MODELS

router = routers.DefaultRouter()
for model in MODELS:
    meta = type("Meta", (), {"model": model, "fields": "__all__"})
    serializer = type(f"{model.__name__}Serializer", (serializers.ModelSerializer,), {"Meta": meta})
    attributes = {"queryset": model._default_manager.all(), "serializer_class": serializer}
    router.register(model.__name__.lower(), type(f"{model.__name__}ViewSet", (viewsets.ModelViewSet,), attributes))

urlpatterns = router.urls
