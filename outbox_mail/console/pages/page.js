// Refresh in place to preserve the scroll position, the focus and the open problems.
const REFRESH_TIMEOUT_MS = 20000;
for (const part of document.querySelectorAll("[data-refresh]")) {
  const warning = document.getElementById("stale");
  let updatedAt = new Date();
  const refresh = async () => {
    let page, found;
    try {
      const response = await fetch(location.href, { credentials: "same-origin", signal: AbortSignal.timeout(REFRESH_TIMEOUT_MS) });
      page = new DOMParser().parseFromString(await response.text(), "text/html");
      found = page.getElementById(part.id);
    } catch { /* The page is marked as stale below. */ }
    // A proxy's error page or login page lacks the part, and so also counts as a failure.
    warning.hidden = Boolean(found);
    warning.querySelector("span").textContent = updatedAt.toLocaleString();
    part.classList.toggle("stale", !found);
    document.title = found ? page.title : "✗ Out of date · outbox-mail";
    if (found && !String(getSelection())) {
      const identify = (control) => control.href ?? control.parentElement.dataset.key ?? control.textContent;
      const focused = part.contains(document.activeElement) && identify(document.activeElement);
      const opened = [...part.querySelectorAll("details[open] > summary")].map(identify);
      part.innerHTML = found.innerHTML;
      for (const summary of part.querySelectorAll("summary")) summary.parentElement.open = opened.includes(identify(summary));
      [...part.querySelectorAll("a, button, summary")].find((control) => identify(control) === focused)?.focus({ preventScroll: true });
      updatedAt = new Date();
      if (!found.hasAttribute("data-refresh")) return;
    }
    setTimeout(refresh, part.dataset.refresh * 1000);
  };
  setTimeout(refresh, part.dataset.refresh * 1000);
}
// Under `outbox-mail dev`, reload a template page when a file is saved. The URL holds the chosen view.
const TEMPLATE_POLL_MS = 500;
for (const revision of document.querySelectorAll("meta[name=template-revision]")) {
  const warning = document.getElementById("stale");
  warning.querySelector("span").textContent = new Date().toLocaleString();
  const poll = async () => {
    let latest = null;
    try {
      const response = await fetch(revision.dataset.url, { signal: AbortSignal.timeout(REFRESH_TIMEOUT_MS) });
      if (response.ok) latest = await response.text();
    } catch { /* The page is marked as stale until `dev` runs again. */ }
    warning.hidden = latest !== null;
    if (latest !== null && latest !== revision.content) location.reload();
    else setTimeout(poll, TEMPLATE_POLL_MS);
  };
  setTimeout(poll, TEMPLATE_POLL_MS);
}
// Tell the server the browser's time zone, for displaying and parsing times.
const cookie = `zone=${Intl.DateTimeFormat().resolvedOptions().timeZone}`;
const isSet = () => document.cookie.split("; ").includes(cookie);
if (cookie !== `zone=${document.documentElement.dataset.zone}` && !isSet()) {
  document.cookie = `${cookie}; path=${new URL(".", document.currentScript.src).pathname}; samesite=lax`;
  if (isSet()) location.replace(location.href);
}
// Changing the filter invalidates the count, so disable the confirm button.
for (const form of document.querySelectorAll("form[data-counts]")) {
  form.addEventListener("change", () => document.getElementById(form.dataset.counts)?.setAttribute("disabled", ""));
}
// Selecting all rows and counting the selection need JavaScript; selecting single rows does not.
for (const selectAll of document.querySelectorAll("form [data-select-all]")) {
  const boxes = [...selectAll.form.querySelectorAll("td.pick input")];
  const update = () => {
    const count = boxes.filter((box) => box.checked).length;
    selectAll.checked = count > 0 && count === boxes.length;
    selectAll.indeterminate = count > 0 && count < boxes.length;
    for (const label of selectAll.form.querySelectorAll("[data-selected]")) label.textContent = `${count} selected`;
    for (const button of selectAll.form.querySelectorAll(".action-bar button")) button.disabled = count === 0;
  };
  selectAll.hidden = boxes.length === 0;
  selectAll.addEventListener("change", () => boxes.forEach((box) => { box.checked = selectAll.checked; }));
  selectAll.form.addEventListener("change", update);
  // The browser restores the checkboxes after the script has run when the user navigates back.
  addEventListener("pageshow", update);
  update();
}
