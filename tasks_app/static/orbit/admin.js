// Copy buttons: `data-orbit-copy` is the ID of the element whose text is copied.
document.addEventListener("click", (event) => {
  const button = event.target.closest("[data-orbit-copy]");
  if (!button) return;
  const source = document.getElementById(button.dataset.orbitCopy);
  // The Clipboard API requires HTTPS. Without it, select the text and copy the selection.
  if (!navigator.clipboard) {
    getSelection().selectAllChildren(source);
    if (document.execCommand("copy")) button.classList.add("orbit-copied");
    return;
  }
  navigator.clipboard.writeText(source.textContent).then(() => button.classList.add("orbit-copied"));
});
addEventListener("DOMContentLoaded", () => {
  labelCells(document);
  loadCounts(document).then(() => isLive() && setTimeout(refresh, refreshMs()));
});
// On a narrow screen, each cell of a list shows its column's title. Newer versions of the theme do not supply it.
function labelCells(page) {
  const titles = [...page.querySelectorAll("#result_list thead th")].map((one) => one.querySelector(".text")?.textContent.trim());
  for (const cell of page.querySelectorAll("#result_list .data-row > *")) cell.dataset.label ??= titles[cell.cellIndex] ?? "";
}
// A page leaves out counts that take long, and links to a page that has them. This puts them in place of the link.
async function loadCounts(page) {
  const link = page.querySelector("[data-orbit-counts-link]");
  if (!link) return;
  const part = link.closest("[data-orbit-counts]"), status = part.querySelector("[role=status]");
  status.textContent = status.dataset.counting;
  link.hidden = true;
  const html = await fetch(link.href).then((response) => (response.ok ? response.text() : "")).catch(() => "");
  // The login page, which an expired session leads to, has no counts either.
  const counts = new DOMParser().parseFromString(html, "text/html").querySelector("[data-orbit-counts]");
  if (counts) return part.replaceWith(counts);
  status.textContent = status.dataset.failed;
  link.hidden = false;
}
// Live pages are fetched again every few seconds, and the parts that changed are replaced. Refreshing pauses while
// the user types, has rows or text selected, or navigates by keyboard.
const REFRESH_MS = 5000;
const refreshMs = () => Number(document.querySelector("[data-orbit-refresh-ms]")?.dataset.orbitRefreshMs ?? REFRESH_MS);
const LIVE_PARTS = ["#nav-sidebar-apps", "#changelist-form", "[data-orbit-live]", "#content-main > form > div", ".orbit-paging"];
// A page stops refreshing once its live part is marked "ended".
const isLive = () => document.querySelector("#changelist-form, [data-orbit-live]:not([data-orbit-live=ended])");
const isInUse = () =>
  document.hidden || !getSelection().isCollapsed ||
  document.querySelector("#main :active") || // Replacing a button while it is pressed would lose the click.
  document.querySelector("input:not([type=checkbox]):focus, textarea:focus, select:focus, .action-select:checked, #content :focus-visible, .orbit-paging :focus-visible");
const REFRESH_TIMEOUT_MS = 60000;
let refreshes = 0;
async function refresh() {
  const began = Date.now();
  if (!isInUse()) {
    const failure = await update().catch((error) => {
      reportError(error);
      return "error";
    });
    showRefreshFailure(failure);
    // The session expired or the object was deleted. Each further request could queue another message about that.
    if (failure === "redirected") return;
    // The theme keeps replaced list rows in memory.
    if (!failure && ++refreshes > 200) return location.reload();
  }
  if (isLive()) setTimeout(refresh, Math.max(refreshMs(), 10 * (Date.now() - began)));
}
// Returns the kind of failure, or null.
async function update() {
  const response = await fetch(location.href, {
    headers: { "X-Orbit-Refresh": "1" },
    redirect: "manual", // A login page on another origin would look like a network error.
    signal: AbortSignal.timeout(REFRESH_TIMEOUT_MS),
  }).catch(() => null);
  if (!response) return "unavailable";
  if (response.type === "opaqueredirect") return "redirected";
  if (!response.ok) return [401, 403].includes(response.status) ? "denied" : "unavailable";
  const fresh = new DOMParser().parseFromString(await response.text().catch(() => ""), "text/html");
  if (!fresh.getElementById("orbit-refresh-failures")) return "unavailable"; // such as a proxy's maintenance page
  await loadCounts(fresh); // The previous counts stay visible in the meantime.
  labelCells(fresh);
  replaceLiveParts(fresh);
  return null;
}
function showRefreshFailure(failure) {
  const shown = document.querySelector("[data-orbit-stale]");
  if (shown?.dataset.orbitStale === failure) return; // A screen reader would announce it again.
  shown?.remove();
  if (!failure) return;
  const banner = document.getElementById("orbit-refresh-failures").content.querySelector(`[data-orbit-stale=${failure}]`);
  document.getElementById("content").prepend(banner.cloneNode(true));
}
function replaceLiveParts(fresh) {
  if (isInUse()) return;
  for (const part of LIVE_PARTS) {
    const now = document.querySelector(part), next = fresh.querySelector(part);
    if (!now || !next || now.innerHTML === next.innerHTML) continue;
    const open = [...now.querySelectorAll("details")].map((one) => one.open);
    next.querySelectorAll("details").forEach((one, place) => { one.open = open[place] ?? one.open; });
    now.replaceWith(document.adoptNode(next));
    // The theme connects "select all" and the counter only to the rows that the page was loaded with.
    const checkboxes = next.querySelectorAll("tr input.action-select");
    if (part === "#changelist-form" && checkboxes.length) window.Actions(checkboxes, { parent: next });
  }
}
// Ignore a second click on a submit button. After going back, the form can be sent again; the server detects repeats.
document.addEventListener("submit", (event) => {
  const form = event.target.closest("form.orbit-form");
  if (!form) return;
  if (form.dataset.orbitSent) event.preventDefault();
  form.dataset.orbitSent = "1";
  reuseKey(form);
});
// Going back loads a form again with a new `key`, and the browser restores what was typed. The history entry remembers
// the key with which each set of values was sent, so that the server recognizes a repeat. Other values get another key.
// A form that comes back with an error is another history entry, so the field `sent` carries the keys there.
function reuseKey(form) {
  const key = form.querySelector("input[type=hidden][name=key]"), sent = form.querySelector("input[type=hidden][name=sent]");
  if (!key) return;
  const values = [...new FormData(form)].filter(([name]) => !["key", "sent", "csrfmiddlewaretoken"].includes(name));
  let checksum = 0; // The values may be sensitive, so they are not stored.
  for (const character of JSON.stringify([form.action, values])) checksum = (checksum * 131 + character.codePointAt(0)) % 35184372088777;
  const keys = { ...Object.fromEntries(new URLSearchParams(sent.value)), ...history.state?.orbitKeys };
  keys[checksum] ??= Object.values(keys).includes(key.value) ? similarKey(key.value) : key.value;
  key.value = keys[checksum];
  sent.value = new URLSearchParams(keys);
  history.replaceState({ ...history.state, orbitKeys: keys }, "");
}
// Only the random end changes, because some forms use their key as an ID, which begins with the time.
const similarKey = (key) => key.slice(0, -12) + [...crypto.getRandomValues(new Uint8Array(12))].map((byte) => (byte % 16).toString(16)).join("");
addEventListener("pageshow", () => document.querySelectorAll("form.orbit-form").forEach((form) => delete form.dataset.orbitSent));
