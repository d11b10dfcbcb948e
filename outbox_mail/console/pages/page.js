// Refresh in place to preserve the scroll position and focus.
for (const part of document.querySelectorAll("[data-refresh]")) {
  const refresh = async () => {
    try {
      const response = await fetch(location.href, { credentials: "same-origin" });
      const page = new DOMParser().parseFromString(await response.text(), "text/html");
      const found = page.getElementById(part.id);
      if (found && !part.contains(document.activeElement) && !String(getSelection())) {
        part.innerHTML = found.innerHTML;
        document.title = page.title;
      }
      if (found && !found.hasAttribute("data-refresh")) return;
    } catch { /* Retry on the next refresh. */ }
    setTimeout(refresh, part.dataset.refresh * 1000);
  };
  setTimeout(refresh, part.dataset.refresh * 1000);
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
