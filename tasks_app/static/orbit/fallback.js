// Tells fallback.css whether the theme's scripts work. This runs before the body is parsed, and uses no timer, so a
// slow page never looks like a broken one.
(() => {
  const root = document.documentElement;
  try {
    new Function(""); // The theme compiles its expressions like this.
  } catch {
    root.dataset.orbitScripts = "no-eval";
    root.setAttribute("x-ignore", ""); // Alpine would otherwise uncover every dialog and clear form fields.
    return;
  }
  root.dataset.orbitScripts = "working";
  // By this event, every deferred script has run or has failed to load.
  addEventListener("DOMContentLoaded", () => {
    if (!window.Alpine || typeof theme !== "function") root.dataset.orbitScripts = "not-loaded";
  });
})();
