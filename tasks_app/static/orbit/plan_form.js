// Updates the preview of a plan's next runs while its schedule is typed. The server computes the times.
addEventListener("DOMContentLoaded", () => {
  const preview = document.querySelector("[data-orbit-preview]");
  if (!preview) return;
  const DELAY_MS = 250;
  const FIELDS = ["kind", "cron", "timezone", "interval_ms"];
  const form = preview.closest("form");
  let timer;
  let latestRequest = 0;

  async function update() {
    const request = ++latestRequest;
    const address = new URL(preview.dataset.orbitPreview, location.href);
    for (const name of FIELDS) address.searchParams.set(name, form.elements[name].value);
    const response = await fetch(address).catch(() => null);
    // A redirect leads to the login page.
    const html = response?.ok && !response.redirected ? await response.text() : null;
    if (request !== latestRequest) return;
    if (html === null) preview.textContent = preview.dataset.orbitUnavailable;
    else preview.innerHTML = html;
  }

  form.addEventListener("input", (event) => {
    if (!FIELDS.includes(event.target.name)) return;
    clearTimeout(timer);
    timer = setTimeout(update, DELAY_MS);
  });
});
