"""Second factors of admin users: codes of an authenticator app, and spare codes.

The login form, the only way in, asks for the code. django-otp keeps the secrets, refuses a code that was used, and
slows down guessing.
"""

from typing import Any, Final

from django.contrib.auth import SESSION_KEY
from django.contrib.sessions.models import Session
from django.utils import timezone
from django_otp import verify_token
from django_otp.plugins.otp_static.models import StaticDevice, StaticToken
from django_otp.plugins.otp_totp.models import TOTPDevice

from tasks_app.databases.transactions import Tx, run_transaction
from tasks_app.domain import audit
from tasks_app.domain.audit import Actor

SPARE_CODES: Final = 10
_DIGITS: Final = 6  # of an authenticator's codes; spare codes are longer


def is_enabled(user: Any) -> bool:
    return bool(TOTPDevice.objects.filter(user=user, confirmed=True).exists())


def verify_code(user: Any, code: str) -> bool:
    kind = TOTPDevice if len(code) == _DIGITS else StaticDevice
    device = kind.objects.filter(user=user, confirmed=True).first()
    return device is not None and verify_token(user, device.persistent_id, code.lower()) is not None


def enable(user: Any, *, actor: Actor) -> tuple[str, list[str]]:
    """Replaces the user's second factor. Returns its secrets: the otpauth:// URL and the single-use spare codes."""

    def run(tx: Tx) -> tuple[str, list[str]]:
        _delete_devices(user)
        _end_sessions(user)
        device = TOTPDevice.objects.create(user=user, name="authenticator", digits=_DIGITS)
        spare = StaticDevice.objects.create(user=user, name="spare codes")
        codes = [StaticToken.random_token() for _ in range(SPARE_CODES)]
        StaticToken.objects.bulk_create(StaticToken(device=spare, token=code) for code in codes)
        audit.write(tx, actor, "operator.second_factor", "operator", str(user.pk), data={"user": user.get_username()})
        return device.config_url, codes

    return run_transaction(run)


def disable(user: Any, *, actor: Actor) -> bool:
    def run(tx: Tx) -> bool:
        if not _delete_devices(user):
            return False
        data = {"user": user.get_username()}
        audit.write(tx, actor, "operator.no_second_factor", "operator", str(user.pk), data=data)
        return True

    return run_transaction(run)


def _end_sessions(user: Any) -> None:
    """Logs the user out everywhere, because whoever has a session may lack the new factor."""
    live = Session.objects.filter(expire_date__gt=timezone.now())
    keys = [session.pk for session in live if session.get_decoded().get(SESSION_KEY) == str(user.pk)]
    Session.objects.filter(pk__in=keys).delete()


def _delete_devices(user: Any) -> bool:
    return bool(sum(kind.objects.filter(user=user).delete()[0] for kind in (TOTPDevice, StaticDevice)))
