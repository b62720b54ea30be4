"""The settings that say where alerts go."""

import pytest

from orbit_project.config.configuration import ConfigurationError, load

VALID = {
    "ORBIT_DEBUG": "1",
    "ORBIT_SITE_URL": "https://orbit.example.com/admin/",
    "ORBIT_ALERT_EMAILS": "a@example.com, o'b+ops@example.com",
    "ORBIT_SMTP_URL": "smtp://me:CANARY@mail.example.com",
    "ORBIT_ALERT_WEBHOOK_URL": "https://chat.example.com/CANARY/?key=CANARY",
}


def test_valid_settings_are_read_and_their_secrets_are_not_shown():
    read = load(VALID)
    assert (read.site_url, read.smtp_url.port) == ("https://orbit.example.com", 587)
    assert read.alert_emails == ("a@example.com", "o'b+ops@example.com")
    assert read.alert_webhook_url == VALID["ORBIT_ALERT_WEBHOOK_URL"]
    assert "CANARY" not in str(read.describe())


@pytest.mark.parametrize(
    ("name", "text"),
    [
        *(("ORBIT_SITE_URL", text) for text in ("", "orbit.example.com")),
        *(("ORBIT_ALERT_EMAILS", text) for text in ("", "ops", "Ops <ops@example.com>")),
        ("ORBIT_ALERT_SENDER", "a@example.com\nb@example.com"),
        *(("ORBIT_SMTP_URL", text) for text in ("", "mail:25", "smtp://a..b", "smtp://me@mail", "smtp://mail:x")),
        *(("ORBIT_SMTP_URL", f"smtp://me:CANARY{more}@mail") for more in "/?#é"),
        *(("ORBIT_ALERT_WEBHOOK_URL", text) for text in ("chat/CANARY", "https://chat/CANARY?a b", "https://chat/é")),
    ],
)
def test_a_wrong_or_missing_setting_is_named(name: str, text: str):
    with pytest.raises(ConfigurationError, match=f"^{name}: expected") as refusal:
        load({**VALID, name: text})
    assert "CANARY" not in str(refusal.value)
