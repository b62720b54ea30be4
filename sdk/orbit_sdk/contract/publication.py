"""Says whether Orbit is published on PyPI, and adapts the installation advice and the packages' descriptions.

Both `setup.py` files run this file on its own, so it imports nothing from Orbit.
"""

import re
from urllib.parse import urljoin

# The GitHub repository that publishes both packages, as in "https://github.com/OWNER/orbit". While this is empty,
# their names on an index may be somebody else's, so Orbit neither installs nor recommends them.
PUBLISHED_FROM = ""

# The longer path must be replaced first, because it contains the other.
_PATHS = {"orbit-sdk": "/path/to/orbit/sdk", "orbit-server": "/path/to/orbit"}
_RELATIVE_LINK = re.compile(r"(?P<image>!?)\[(?P<text>[^\[\]]*)\]\((?![a-z]+:)(?P<target>[^)\s]+)\)")
_UNPUBLISHED_NOTICE = re.compile(r"^.*is not on PyPI.*\n", re.MULTILINE)  # a line of the READMEs


def is_published() -> bool:
    return bool(PUBLISHED_FROM)


def pip_argument(package: str, version: str, extras: str = "") -> str:
    """Return what to pass to `pip install`. `extras` includes its brackets."""
    return f"{package}{extras}=={version}" if is_published() else f"{_PATHS[package]}{extras}"


def package_description(readme: str, path: str, version: str) -> str:
    """Adapt the README at `path` in the repository for an index, on which relative links break.

    If Orbit is published, the links become absolute, and the advice for an unpublished Orbit is removed or replaced.
    Otherwise only the text of each link remains.
    """

    def replace_link(link: re.Match[str]) -> str:
        if not is_published():
            return "" if link["image"] else link["text"]
        base = f"{PUBLISHED_FROM.rstrip('/')}/{'raw' if link['image'] else 'blob'}/v{version}/{path}"
        return f"{link['image']}[{link['text']}]({urljoin(base, link['target'])})"

    if is_published():
        readme = _UNPUBLISHED_NOTICE.sub("", readme)
        for package, placeholder in _PATHS.items():
            readme = readme.replace(placeholder, package)
    return _RELATIVE_LINK.sub(replace_link, readme)
