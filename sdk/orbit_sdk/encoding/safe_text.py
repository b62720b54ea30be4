"""Turns any value into text that Orbit accepts, without raising."""


def printable(text: str) -> str:
    """Replace what Orbit rejects: U+0000 and lone surrogates."""
    return text.replace("\0", "\ufffd").encode("utf-8", "replace").decode("utf-8")


def text_of(value: object) -> str:
    try:
        return str(value)
    except BaseException as error:
        return f"<str() of {type(value).__name__} raised {type(error).__name__}>"
