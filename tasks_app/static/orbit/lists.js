// A page scans a limited number of rows. After "Continue searching", skip pages without matches until the user stops.
(() => {
  const link = document.getElementById("orbit-continue");
  if (location.hash !== "#searching") return;
  history.replaceState(history.state, "", location.pathname + location.search); // A reload must not start it again.
  if (!link || document.getElementById("result_list")) return;

  const label = link.textContent;
  const timer = setTimeout(() => location.replace(link.href), 400);
  const stop = (event) => {
    if (event.target === link) event.preventDefault();
    clearTimeout(timer);
    link.textContent = label;
    for (const type of ["click", "keydown"]) document.removeEventListener(type, stop);
  };
  link.textContent = link.dataset.stopLabel;
  for (const type of ["click", "keydown"]) document.addEventListener(type, stop);
})();
