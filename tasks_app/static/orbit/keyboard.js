// The theme builds some controls from elements that only a mouse can use. This makes buttons of them.
(() => {
  // `label` is the key of a translated name in #orbit-control-labels. `opens` is the panel that gets the focus.
  const CONTROLS = [
    { selector: ".filter-open-button", opens: "#changelist-filter" },
    { selector: "[x-on\\:click^=sidebarToggle]", label: "menu", opens: "#nav-sidebar" },
    { selector: "[x-show=openUserLinks] + div", opens: "[x-show=openUserLinks]" },
    { selector: "[x-on\\:click^=openRelatedWidgetWrapper]", label: "more", opens: "nav[id^=related-widget-wrapper]" },
    { selector: "[x-on\\:click^=showActions]", label: "more" },
    { selector: "[x-on\\:click^=switchTheme]" },
    { selector: "[x-on\\:click^=showPassword]", label: "password" },
  ];
  const FOCUSABLE = "a[href], button, input, select, [tabindex='0']";
  const isUsable = (element) => element.tabIndex >= 0 && element.checkVisibility({ visibilityProperty: true });
  const PANEL_FRAMES_MAX = 30;
  // The theme's focus trap starts after 15 ms, and later returns to the element that had the focus then.
  const FOCUS_DELAY_MS = 50;

  // A panel appears some frames after the click.
  function focusFirstIn(selector, frames = PANEL_FRAMES_MAX) {
    requestAnimationFrame(() => {
      const first = [...document.querySelectorAll(`${selector} :is(${FOCUSABLE})`)].find(isUsable);
      if (first) first.focus();
      else if (frames) focusFirstIn(selector, frames - 1);
    });
  }

  function makeButton(element, { label, opens }, labels) {
    element.tabIndex = 0;
    element.role = "button";
    if (labels[label]) element.ariaLabel = labels[label];
    // An icon is a word in an icon font, which a screen reader would read out.
    for (const icon of element.querySelectorAll(".material-symbols-outlined")) icon.ariaHidden = "true";
    element.addEventListener("keydown", (event) => {
      if (event.key !== "Enter" && event.key !== " ") return;
      event.preventDefault();
      const wasClosed = opens && !document.querySelector(opens)?.checkVisibility();
      element.click();
      if (wasClosed) setTimeout(() => focusFirstIn(opens), FOCUS_DELAY_MS);
    });
    if (!opens) return;
    // Escape can close the panel, so the focus returns to its button.
    document.addEventListener("keydown", (event) => {
      if (event.key === "Escape" && event.target.closest(opens)) setTimeout(() => element.focus());
    });
  }

  addEventListener("DOMContentLoaded", () => {
    // Without the theme's scripts, these controls do nothing, and fallback.css supplies others.
    if (document.documentElement.dataset.orbitScripts !== "working") return;
    const labels = document.getElementById("orbit-control-labels")?.dataset ?? {};
    for (const control of CONTROLS) {
      for (const element of document.querySelectorAll(control.selector)) makeButton(element, control, labels);
    }
  });
  // Django's picker of groups and permissions is built at this event. Its icons have a label, which requires a role.
  addEventListener("load", () => setTimeout(() => {
    for (const icon of document.querySelectorAll(".help-tooltip[aria-label]")) icon.role = "img";
  }));
})();
