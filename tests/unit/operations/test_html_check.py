"""Checks for HTML that causes problems in email clients."""

import pytest

from outbox_mail.operations.templates.lint_html import MAX_HTML_BYTES, check_html


def codes(html: str) -> list[str]:
    return [flaw.code for flaw in check_html(html)]


@pytest.mark.parametrize(
    ("href", "code"),
    [
        ("", "link_empty"),
        ("   ", "link_empty"),
        ("#", "link_placeholder"),
        ("TODO", "link_placeholder"),
        ("your-link-here", "link_placeholder"),
        ("https://example.com/x", "link_placeholder"),
        ("https://shop.com/%7B%7B%20number%20%7D%7D", "link_placeholder"),
        ("https://www.shop.example", "link_placeholder"),
        ("http://shop.com/", "link_insecure"),
        ("http://localhost:8000/", "link_local"),
        ("https://127.0.0.1/", "link_local"),
        ("https://[::1]/", "link_local"),
        ("https://192.168.1.2/", "link_local"),
        ("https://shop.local/", "link_local"),
        ("/orders/1", "link_relative"),
        ("www.shop.com", "link_relative"),
        ("javascript:alert(1)", "link_scheme"),
        ("file:///etc/passwd", "link_scheme"),
        ("shop://orders/a b", "link_malformed"),
        ("https://", "link_malformed"),
        ("https:shop.com", "link_malformed"),
        ("https://shop.com/a b", "link_malformed"),
        ("https://shop.com/{{ id }}", "link_malformed"),
        ("https://[::1", "link_malformed"),
        ("https://shop.com:port/", "link_malformed"),
        ("https://shop..com/", "link_malformed"),
        ("mailto:", "link_malformed"),
    ],
)
def test_broken_link_is_reported(href: str, code: str) -> None:
    assert codes(f'<a href="{href}">x</a>') == [code]


@pytest.mark.parametrize(
    "html",
    [
        '<a href="https://shop.com/a?b=1&amp;c=%20#d">x</a>',
        '<a href="https://bücher.com/">x</a>',
        '<a href="mailto:a@shop.com?subject=x">x</a>',
        '<a href="tel:+902120000000">x</a>',
        '<a href="#terms">x</a><a name="terms"></a>',
        '<img src="https://shop.com/x.png" alt="">',
        '<img src="cid:logo@shop" alt="Fincan">',
        '<img src="cid:a" srcset="cid:b 2x, https://shop.com/x.png 640w" alt=""><td background="cid:c">',
        '<!-- <a href=""> --> <script><a href=""></script>',
    ],
)
def test_valid_html_has_no_findings(html: str) -> None:
    assert codes(html) == []


@pytest.mark.parametrize(
    ("html", "code"),
    [
        ("<a>x</a>", "link_empty"),
        ('<img src="https://shop.com/x.png">', "image_without_alt"),
        ('<img alt="x">', "image_without_source"),
        ('<img src="http://shop.com/x.png" alt="x">', "image_insecure"),
        ('<img src="images/x.png" alt="x"/>', "image_unreachable"),
        ('<IMG SRC="file:///x.png" ALT="x">', "image_unreachable"),
        (
            '<img src="https://shop.com/x.png" srcset="x@2x.png 2x, https://shop.com/y.png 3x" alt="">',
            "image_unreachable",
        ),
        ('<td background="x.png">x</td>', "image_unreachable"),
    ],
)
def test_missing_image_or_link_attribute_is_reported(html: str, code: str) -> None:
    assert codes(html) == [code]


def test_gmail_size_limit_is_measured_in_bytes() -> None:
    assert codes("ş" * (MAX_HTML_BYTES // 2)) == []
    assert codes("ş" * (MAX_HTML_BYTES // 2 + 1)) == ["html_too_large"]


@pytest.mark.parametrize("html", ["<" * 50_000, "<a " * 20_000, "<!" * 20_000, "<a href='" * 20_000, "\0<a\0href>"])
def test_malformed_html_is_tolerated(html: str) -> None:
    assert len(codes(html)) < 10


@pytest.mark.parametrize("href", ["shop://orders/1", "shop://open", "com.example.shop:/orders/1", "geo:41.0,28.9"])
def test_scheme_of_an_app_is_only_a_warning(href: str) -> None:
    [issue] = check_html(f'<a href="{href}">x</a>')

    assert (issue.code, issue.error) == ("link_scheme", False)


@pytest.mark.parametrize("href", ["htps://shop.com", "maito:a@shop.com", "localhost:8000/a", "data:,x", "C:/a.doc"])
def test_unusable_scheme_is_an_error(href: str) -> None:
    [issue] = check_html(f'<a href="{href}">x</a>')

    assert (issue.code, issue.error) == ("link_scheme", True)
