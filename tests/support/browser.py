"""Fixtures that open the console in Chromium, and checks for its pages."""

import os
import shutil
import socket
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import uvicorn
from playwright.sync_api import Browser, Download, Locator, Page, Playwright, expect, sync_playwright

from outbox_mail.testing.waiting import wait_until

# The headless shell renders the same pages with much less processor time.
CHROMIUM = shutil.which("chromium-headless-shell") or shutil.which("chromium")
AXE = Path(__file__).parents[2] / ".state/axe-core/axe.min.js"
PATIENCE_MILLISECONDS = 60_000
# Collecting the details of the rules that passed takes longer than checking them.
_FIND_VIOLATIONS = """() => {
    if (!window.axe) loadAxe();
    return axe.run({resultTypes: ["violations"]}).then(found => found.violations);
}"""

expect.set_options(timeout=PATIENCE_MILLISECONDS)


def launch_chromium(playwright: Playwright) -> Browser:
    # Without a GPU, compositing in software is cheaper than emulating one.
    arguments = ["--no-sandbox", "--disable-quic", "--disable-gpu", "--disable-software-rasterizer"]
    return playwright.chromium.launch(executable_path=CHROMIUM, args=arguments)


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with sync_playwright() as playwright:
        browser = launch_chromium(playwright)
        yield browser
        browser.close()


@pytest.fixture(params=["desk", "phone"])
def page(request: pytest.FixtureRequest, browser: Browser) -> Iterator[Page]:
    """A desktop page in light mode or a phone page in dark mode, in the Istanbul time zone."""
    looks: dict[str, Any] = {
        "desk": {"viewport": {"width": 1200, "height": 980}},
        "phone": {"viewport": {"width": 390, "height": 760}, "color_scheme": "dark", "has_touch": True},
    }
    context = browser.new_context(timezone_id="Europe/Istanbul", **looks[request.param])
    if AXE.is_file():
        # Most pages are never checked, so only frames load axe in advance.
        context.add_init_script(f"window.loadAxe = () => {{{AXE.read_text()}\n}}; if (window !== top) loadAxe();")
    page = context.new_page()
    page.set_default_timeout(PATIENCE_MILLISECONDS)
    problems: list[str] = []
    # Chromium logs this for every error status, including that of a rejected form.
    page.on("console", lambda said: said.type == "error" and " 400 " not in said.text and problems.append(said.text))
    page.on("pageerror", lambda error: problems.append(str(error)))
    yield page
    context.close()
    assert not problems, problems


def assert_accessible(page: Page, name: str = "") -> None:
    """Check the page's accessibility and mobile layout. ``name`` identifies a documentation screenshot."""
    # Clicks and assertions on locators can return before the new page's stylesheet has arrived.
    page.wait_for_load_state()
    page_width, window_width = page.evaluate("[document.documentElement.scrollWidth, innerWidth]")
    assert page_width <= window_width, f"{page.url} is {page_width} pixels wide in a window of {window_width}"
    if AXE.is_file():
        found = page.evaluate(_FIND_VIOLATIONS)
        assert not found, [(one["id"], [node["html"][:200] for node in one["nodes"]]) for one in found]
    folder = os.environ.get("SCREENSHOTS")
    if folder and name and page.viewport_size and page.viewport_size["width"] > 1000:
        page.screenshot(path=f"{folder}/{name}.png")


def expand(page: Page, name: str) -> None:
    """Open the "Menu" or "Filters" section, which is collapsed on a phone."""
    page.wait_for_load_state()
    if page.viewport_size and page.viewport_size["width"] < 768:
        page.locator(".collapsible:not([open]) > summary", has_text=name).click()


def follow_menu_link(page: Page, name: str) -> None:
    expand(page, "Menu")
    with page.expect_navigation():
        page.get_by_role("navigation", name="Pages").get_by_role("link", name=name).click()


def download_file(control: Locator) -> Download:
    """Click a link or button that starts a download."""
    # A download that starts earlier stops the page from loading, and its load event never fires.
    control.page.wait_for_load_state()
    with control.page.expect_download() as download:
        control.click()
    return download.value


def leave_console(page: Page) -> None:
    """End the page's requests and its automatic refresh, which would fail when the console stops."""
    page.wait_for_load_state()
    page.goto("about:blank")


def wait_for_time_zone(page: Page) -> None:
    """Wait for the reload that follows the first visit, when the browser reports its time zone."""
    expect(page.locator("html")).to_have_attribute("data-zone", "Europe/Istanbul")
    page.wait_for_load_state()


@pytest.fixture
def url(request: pytest.FixtureRequest, browse: Callable[..., Any], page: Page) -> Iterator[str]:
    """The URL of a console that is served at the root or under a reverse proxy's path prefix."""
    server = uvicorn.Server(uvicorn.Config(browse(below=request.param).app, lifespan="off", log_config=None))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=server.run, args=([listener],))
        thread.start()
        try:
            wait_until(lambda: server.started, what="the console to start")
            yield f"http://127.0.0.1:{listener.getsockname()[1]}{request.param}/"
            leave_console(page)
        finally:
            server.should_exit = True
            thread.join()
