// Several controls may have the same target, so a control is also recognised by the row or section that it is in.
const listControls = (part) => [...part.querySelectorAll("a[href], button, summary, select, input, [tabindex]")].map((control) => ({
  control,
  target: JSON.stringify([control.tagName, control.getAttribute("href"), control.name, control.tagName === "BUTTON" && [...new FormData(control.form)].filter(([name]) => name !== "csrf")]),
  place: JSON.stringify([
    control.closest("li")?.querySelector("[data-key]")?.dataset.key,
    control.closest("table")?.caption.textContent,
    control.closest("dd")?.previousElementSibling.textContent,
    control.closest(".heading")?.firstElementChild.textContent,
  ]),
}));
const describeFocus = (part) => {
  const controls = listControls(part);
  const focused = controls.find(({ control }) => control === document.activeElement);
  if (!focused) return null;
  const { target, place } = focused;
  return { target, place, index: controls.filter((each) => each.target === target && each.place === place).indexOf(focused) };
};
// If the control is gone, the focus goes to the part, so that Enter cannot activate another control.
const restoreFocus = (part, focus) => {
  if (!focus) return;
  const found = listControls(part).filter(({ target, place }) => target === focus.target && place === focus.place)[focus.index];
  if (!found) part.tabIndex = -1;
  (found?.control ?? part).focus({ preventScroll: true });
};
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
      const identify = (summary) => summary.parentElement.dataset.key;
      const focus = describeFocus(part);
      const opened = [...part.querySelectorAll("details[open] > summary")].map(identify);
      part.innerHTML = found.innerHTML;
      for (const summary of part.querySelectorAll("summary")) summary.parentElement.open = opened.includes(identify(summary));
      restoreFocus(part, focus);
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
  restoreFocus(document.body, history.state?.focus);
  const poll = async () => {
    let latest = null;
    try {
      const response = await fetch(revision.dataset.url, { signal: AbortSignal.timeout(REFRESH_TIMEOUT_MS) });
      if (response.ok) latest = await response.text();
    } catch { /* The page is marked as stale until `dev` runs again. */ }
    warning.hidden = latest !== null;
    if (latest === null || latest === revision.content) return setTimeout(poll, TEMPLATE_POLL_MS);
    history.replaceState({ focus: describeFocus(document.body) }, "");
    location.reload();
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
