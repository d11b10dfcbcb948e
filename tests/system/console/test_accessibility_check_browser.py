"""The layout and accessibility check judges a page only after its stylesheet has loaded."""

import pytest
from playwright.sync_api import Page, Route

from tests.support.browser import CHROMIUM, assert_accessible, browser, page, url, wait_for_time_zone
from tests.support.emails import Connection, insert_email

__all__ = ["browser", "page", "url"]

pytestmark = [
    pytest.mark.skipif(CHROMIUM is None, reason="no Chromium is installed: run .ci/browser"),
    pytest.mark.parametrize(("page", "url"), [("phone", "")], indirect=True, ids=["phone"]),
]


def open_email_with_late_stylesheet(page: Page, url: str, connection: Connection, *, extra_css: str = "") -> None:
    def send_stylesheet_late(route: Route) -> None:
        response = route.fetch()
        page.wait_for_timeout(1000)
        route.fulfill(response=response, body=response.text() + extra_css)

    insert_email(connection, "FAILED", template="RECEIPT")
    page.goto(f"{url}messages")
    wait_for_time_zone(page)
    page.route("**/style.css", send_stylesheet_late)
    page.get_by_role("link", name="RECEIPT").click()


def test_page_that_fits_passes(page: Page, url: str, connection: Connection) -> None:
    open_email_with_late_stylesheet(page, url, connection)

    assert_accessible(page)


def test_page_that_its_stylesheet_makes_too_wide_fails(page: Page, url: str, connection: Connection) -> None:
    open_email_with_late_stylesheet(page, url, connection, extra_css="body { width: 2000px }")

    with pytest.raises(AssertionError, match="2000 pixels wide"):
        assert_accessible(page)
