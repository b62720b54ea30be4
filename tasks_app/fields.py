"""Model fields that behave the same on every database engine. Orbit's backends add `connection.dialect`."""

from datetime import datetime
from typing import Any, TypeVar

from django.db import models

from tasks_app import instants


class InstantField(models.DateTimeField):
    """An aware UTC `datetime`, stored as microseconds since the epoch. Lookups such as `__year` do not work."""

    def get_internal_type(self) -> str:
        return "BigIntegerField"

    def db_type(self, connection: Any) -> str:
        return "bigint"

    def from_db_value(self, value: int | None, expression: Any, connection: Any) -> datetime | None:
        return None if value is None else instants.to_datetime(value)

    def get_prep_value(self, value: Any) -> int | None:
        if value is None or isinstance(value, int):
            return value
        moment = self.to_python(value)
        return None if moment is None else instants.from_datetime(moment)

    def get_db_prep_value(self, value: Any, connection: Any, prepared: bool = False) -> int | None:
        return value if prepared else self.get_prep_value(value)

    def to_python(self, value: Any) -> Any:
        return instants.to_datetime(value) if isinstance(value, int) else super().to_python(value)


class ExactTextField(models.CharField):
    """An identifier, such as a name or a key, which every engine compares byte for byte."""

    ascii_only = False

    def db_type(self, connection: Any) -> str | None:
        return connection.dialect.exact_text_type(super().db_type(connection), connection, ascii_only=self.ascii_only)


def as_ascii(text: str) -> str:
    """Escapes text for comparison with an ASCII column (ids, enum values), so that non-ASCII text matches no row.

    MySQL and MariaDB refuse to compare such a column with other characters, which anybody may type into a search.
    """
    return text.encode("ascii", "backslashreplace").decode()


class AsciiField(ExactTextField):
    ascii_only = True

    def deconstruct(self) -> Any:
        name, path, args, kwargs = super().deconstruct()
        kwargs.pop("choices", None)  # the column is the same: a new enum member needs no migration
        return name, path, args, kwargs

    def get_db_prep_value(self, value: Any, connection: Any, prepared: bool = False) -> Any:
        if prepared and isinstance(value, str):  # Django passes `prepared` for a look-up, and not for a save.
            value = as_ascii(value)
        return super().get_db_prep_value(value, connection, prepared)


class IdField(AsciiField):
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        kwargs["max_length"] = 32
        super().__init__(*args, **kwargs)

    def deconstruct(self) -> Any:
        name, path, args, kwargs = super().deconstruct()
        del kwargs["max_length"]
        return name, path, args, kwargs


class LongTextField(models.TextField):
    """Up to 16 MiB of text. It also stores users' JSON, which must stay exactly as it was written."""

    def db_type(self, connection: Any) -> str | None:
        return connection.dialect.long_text_type(connection)


_Set = TypeVar("_Set")
_Get = TypeVar("_Get")


class Reference(models.ForeignKey[_Set, _Get]):
    """A foreign key with no constraint (docs/internals/decisions/transactions.md) and, by default, no index."""

    def __init__(self, to: Any, *, db_index: bool = False, **kwargs: Any) -> None:
        kwargs.update(on_delete=models.DO_NOTHING, db_constraint=False)
        super().__init__(to, db_index=db_index, **kwargs)

    def deconstruct(self) -> Any:
        name, path, args, kwargs = super().deconstruct()
        del kwargs["on_delete"], kwargs["db_constraint"]
        # Django omits `db_index` if it is True, its own default. Here the default is False, so True must be written.
        if kwargs.pop("db_index", True):
            kwargs["db_index"] = True
        return name, path, args, kwargs


class DigestField(models.BinaryField):
    """A SHA-256: 32 bytes that fit in a unique index (Django's BinaryField is a BLOB and cannot)."""

    def db_type(self, connection: Any) -> str | None:
        return connection.dialect.digest_type
