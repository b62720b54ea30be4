"""A browser that records the script errors, console errors and "out of date" banners of every page that it opens."""

from typing import Any

# The narrowest window in which every version of the theme opens the menu.
DESKTOP_WIDTH = 1281
_PREFIX = "orbit-banner:"
# A banner counts once it is painted, because leaving a page also aborts its refresh.
_REPORT_BANNERS = f"""
new MutationObserver(() => {{
  const banner = document.querySelector("[data-orbit-stale]");
  if (banner) requestAnimationFrame(() => console.debug("{_PREFIX}" + banner.dataset.orbitStale));
}}).observe(document, {{ childList: true, subtree: true }});
"""


class WatchedBrowser:
    """A test that provokes a banner first adds its `data-orbit-stale` value to `allowed_banners`.

    One that provokes an error in the console adds a part of its text to `allowed_errors`.
    """

    def __init__(self, browser: Any) -> None:
        self._browser = browser
        self.allowed_banners: set[str] = set()
        self.allowed_errors: set[str] = set()
        self.faults: set[str] = set()

    def new_context(self, **options: Any) -> Any:
        options.setdefault("viewport", {"width": DESKTOP_WIDTH, "height": 720})
        context = self._browser.new_context(**options)
        context.add_init_script(_REPORT_BANNERS)
        context.on("weberror", lambda event: self.faults.add(f"script error: {event.error.message}"))
        context.on("console", self._record_banner)
        context.on("console", self._record_error)
        return context

    def _record_error(self, message: Any) -> None:
        if message.type == "error" and not any(part in message.text for part in self.allowed_errors):
            self.faults.add(f"console error: {message.text} ({message.location['url']})")

    def _record_banner(self, message: Any) -> None:
        kind = message.text.removeprefix(_PREFIX)
        if message.text.startswith(_PREFIX) and kind not in self.allowed_banners:
            self.faults.add(f"unexpected banner: {kind}")
