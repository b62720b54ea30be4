import base64

from hypothesis import given
from hypothesis import strategies as st

from tasks_app.api.requests.cursors import sign_cursor, unsign_cursor
from tasks_app.errors import InvalidArgument

BINDING = ["tasks", "namespace", None, ["READY"], 3, True]


def refused(cursor: str) -> bool:
    try:
        unsign_cursor(cursor, BINDING)
    except InvalidArgument as error:
        return [detail["field"] for detail in error.details] == ["cursor"]
    return False


@given(st.integers(0, 2**63) | st.text("0123456789abcdef", min_size=32, max_size=32))
def test_a_cursor_decodes_to_its_position(position):
    cursor = sign_cursor(BINDING, position)
    assert unsign_cursor(cursor, BINDING) == position
    assert cursor.isascii()
    assert not set(cursor) & set("&=+ %?#/")


def test_a_cursor_that_was_changed_made_up_or_signed_by_others_is_refused(settings):
    cursor = sign_cursor(BINDING, 7)
    for index in range(len(cursor)):
        changed = cursor[:index] + ("A" if cursor[index] != "A" else "B") + cursor[index + 1 :]
        assert (
            refused(changed) or unsign_cursor(changed, BINDING) == 7
        )  # the last digit of base64 has bits that mean nothing
    forged = base64.urlsafe_b64encode(b'["0000000000000000",7]').decode().rstrip("=")
    for made_up in ("", ".", "x", "7", f"{forged}.{'A' * 43}", "x" * 10_000, "é", "\0"):
        assert refused(made_up)
    settings.SECRET_KEY = "another key than the one that signed it"
    assert refused(cursor)
