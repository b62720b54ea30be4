"""The models and libraries that make the project large. The models need no tables."""

from importlib import import_module

from django.db import models

LIBRARIES = ("openpyxl", "pydantic.main", "pypdf", "sqlalchemy.orm", "sympy")


def _model(number: int) -> type[models.Model]:
    attributes: dict[str, object] = {f"text_{field}": models.CharField(max_length=100) for field in range(15)}
    attributes["parent"] = models.ForeignKey(f"Record{number // 2}", models.CASCADE)
    return type(f"Record{number}", (models.Model,), {"__module__": __name__, **attributes})


MODELS = [_model(number) for number in range(200)]

for library in LIBRARIES:
    import_module(library)
