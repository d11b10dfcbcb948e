"""Check rendered HTML for problems in email clients, without fetching anything."""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from difflib import get_close_matches
from ipaddress import ip_address
from typing import Any, Final, cast
from urllib.parse import urlsplit

from lxml import etree

from outbox_mail.mail.templates.html.text_from_html import UNUSABLE_SCHEMES

MAX_HTML_BYTES: Final = 102_000
"""The size above which Gmail clips an email. The limit is observed, not documented by Google:
https://shkspr.mobi/blog/2019/05/102kb-ought-to-be-enough-for-any-email/
"""

_SUPPORTED_SCHEMES: Final = frozenset({"http", "https", "mailto", "tel", "sms"})
_HOST_AND_PORT: Final = re.compile(r"[^:]+:\d{1,5}(?:[/?#]|$)")
_PLACEHOLDER_HOSTS: Final = ("example.com", "example.org", "example.net", "example", "invalid", "test")
_PLACEHOLDERS: Final = re.compile(
    r"#|todo|fixme|x{3,}|your[-_ ]?(?:link|url)(?:[-_ ]?here)?|insert[-_ ].*", re.IGNORECASE
)
# CSS has already been inlined into style attributes at this point.
_STYLE_URL: Final = re.compile(r"url\(\s*['\"]?([^'\")\s]+)", re.IGNORECASE)
_BAD_CHARACTER: Final = re.compile(r"[\x00-\x20\x7f<>\"\\^`{|}]")


@dataclass(frozen=True, slots=True)
class HtmlIssue:
    """A problem found in rendered HTML.

    ``value`` is the offending attribute value. The linter searches the template files for it to find the line
    number.
    """

    code: str
    problem: str
    advice: str
    value: str = ""
    error: bool = True
    literal_only: bool = False
    """If true, the issue is reported only when the value is hard-coded in the template, not passed as a parameter."""


def check_html(html: str, *, inlined_css_chars: int = 0) -> list[HtmlIssue]:
    """Return the distinct problems in ``html``, in document order. CSS inlining added ``inlined_css_chars`` to it."""
    collector = _IssueCollector()
    # The standard library's parser takes cubic time on an unterminated tag.
    parser = etree.HTMLParser(encoding="utf-8", no_network=True, huge_tree=True, target=cast("Any", collector))
    parser.feed(html.replace("\0", "").encode("utf-8", "replace"))
    parser.close()
    size = len(html.encode("utf-8", "replace"))
    if size > MAX_HTML_BYTES:
        collector.issues.append(
            HtmlIssue(
                "html_too_large",
                f"the HTML has {size:,} bytes, and Gmail clips emails after 102 KB",
                _suggest_smaller_html(size, inlined_css_chars),
                error=False,
            )
        )
    return list(dict.fromkeys(collector.issues))


def _suggest_smaller_html(size_bytes: int, inlined_css_chars: int) -> str:
    if inlined_css_chars <= 0:
        return "Shorten the email, or move repeated styles into <style>"
    # CSS is almost entirely ASCII, so its characters count as bytes.
    original_bytes = size_bytes - inlined_css_chars
    if original_bytes > MAX_HTML_BYTES:
        return "Shorten the email"
    return (
        f"It has about {original_bytes:,} bytes before its CSS is inlined. "
        "Set inline_css = false in template.toml, or shorten the email"
    )


class _IssueCollector:
    """An lxml parser target that collects the problems in each tag."""

    def __init__(self) -> None:
        self.issues: list[HtmlIssue] = []

    def start(self, tag: str, attributes: Mapping[str, str]) -> None:
        """Check the attributes of an opening tag."""
        values = {name: value.strip() for name, value in attributes.items()}
        if tag in {"a", "area"} and ("href" in values or not ({"name", "id"} & values.keys())):
            self.issues += check_link(values.get("href", ""))
        elif tag == "img":
            self.issues += _check_image(values)
        elif tag == "link" and "stylesheet" in values.get("rel", "").lower().split():
            self.issues.append(_make_style_sheet_issue(values.get("href", "")))
        others = [values.get("background", ""), *_STYLE_URL.findall(values.get("style", ""))]
        srcset = values.get("srcset", "")
        if "data:" not in srcset:
            others += [candidate.split()[0] for candidate in srcset.split(",") if candidate.strip()]
        self.issues += [issue for source in others for issue in _check_image_source(source)]

    def close(self) -> None:
        """Do nothing. lxml calls this at the end of the document."""


def _make_style_sheet_issue(href: str) -> HtmlIssue:
    is_remote = href.lower().startswith(("https:", "http:"))
    code = "stylesheet_remote" if is_remote else "stylesheet_unreachable"
    consequence = "many email clients do not load it" if is_remote else "cannot be loaded from an email"
    return HtmlIssue(
        code,
        f"the linked style sheet {href[:100]!r} is not inlined, and {consequence}",
        'Include its rules instead, as in <style>{% include "_layout/mail.css" %}</style>',
        value=href,
        error=not is_remote,
    )


def _check_image(values: Mapping[str, str]) -> Iterator[HtmlIssue]:
    source = values.get("src", "")
    shown = f"<img src={source[:100]!r}>"
    if "alt" not in values:
        yield HtmlIssue(
            "image_without_alt",
            f"{shown} has no alt text for recipients who cannot see images",
            'Add alt="…", or alt="" for a decorative image',
            value=source,
            error=False,
        )
    scheme = source.partition(":")[0].lower()
    if not source:
        yield HtmlIssue("image_without_source", "an <img> has no src", "Add a src attribute, or remove the tag")
    elif scheme == "http":
        yield HtmlIssue(
            "image_insecure", f"{shown} is loaded without TLS", "Use an https: URL", value=source, error=False
        )
    elif scheme not in {"https", "cid", "data"}:
        yield HtmlIssue(
            "image_unreachable",
            f"{shown} cannot be loaded from an email",
            "Put the file into the template's folder, or use an https: URL",
            value=source,
        )


def _check_image_source(source: str) -> Iterator[HtmlIssue]:
    """Check the URL of a background image or a ``srcset`` candidate."""
    if source and source.partition(":")[0].lower() not in {"http", "https", "cid", "data"}:
        yield HtmlIssue(
            "image_unreachable",
            f"the image {source[:100]!r} cannot be loaded from an email",
            "Put the file into the template's folder, or use an https: URL",
            value=source,
        )


def check_link(href: str) -> Iterator[HtmlIssue]:
    """Yield the problems in a link's URL."""
    shown = repr(href[:200])
    if not href:
        yield HtmlIssue("link_empty", "a link has no URL", "Add an href attribute, or remove the link")
        return
    if _PLACEHOLDERS.fullmatch(href):
        yield HtmlIssue("link_placeholder", f"the link {shown} is a placeholder", "Use the real URL", value=href)
        return
    if href.startswith("#"):
        return
    if "%7b%7b" in href.lower():
        yield HtmlIssue(
            "link_placeholder",
            f"the link {shown} contains URL-encoded template braces, probably escaped by an editor",
            "Write {{ … }} directly in the file",
            value=href,
        )
        return
    try:
        parts = urlsplit(href)
        host = (parts.hostname or "").rstrip(".")
        _ = parts.port
    except ValueError:
        yield _make_malformed_link_issue(href)
        return
    if not parts.scheme:
        yield HtmlIssue(
            "link_relative",
            f"the link {shown} is relative, but an email has no base URL",
            "Use an absolute URL: https://…",
            value=href,
        )
    elif parts.scheme not in _SUPPORTED_SCHEMES:
        yield _make_unknown_scheme_issue(href, parts.scheme)
    elif parts.scheme in {"http", "https"}:
        yield from _check_web_link(href, parts.scheme, host)
    elif _BAD_CHARACTER.search(href) or not parts.path:
        yield _make_malformed_link_issue(href)


def _make_unknown_scheme_issue(href: str, scheme: str) -> HtmlIssue:
    shown = repr(href[:200])
    if not _may_open_an_app(href, scheme):
        problem = f"the link {shown} begins with {scheme[:30]!r}, which email clients do not open"
        return HtmlIssue("link_scheme", problem, "Use an https:, mailto: or tel: URL", value=href)
    if _BAD_CHARACTER.search(href):
        return _make_malformed_link_issue(href)
    problem = f"the link {shown} works only where an app handles {scheme[:30]!r}"
    return HtmlIssue("link_scheme", problem, "Also offer an https: URL", value=href, error=False)


def _may_open_an_app(href: str, scheme: str) -> bool:
    """Return whether an unknown scheme may be an app's own, and is not a drive letter, a host name or a typo."""
    if scheme in UNUSABLE_SCHEMES or len(scheme) == 1 or _HOST_AND_PORT.match(href):
        return False
    return not get_close_matches(scheme, ["http", "https", "mailto"], cutoff=0.8)


def _check_web_link(href: str, scheme: str, host: str) -> Iterator[HtmlIssue]:
    shown = repr(href[:200])
    if not host or _BAD_CHARACTER.search(href) or ".." in host or not re.match(r"https?://", href, re.IGNORECASE):
        yield _make_malformed_link_issue(href)
    elif _is_local_host(host):
        yield HtmlIssue("link_local", f"the link {shown} points to a local or private host", "Use the public URL", href)
    elif any(host == name or host.endswith(f".{name}") for name in _PLACEHOLDER_HOSTS):
        yield HtmlIssue(
            "link_placeholder",
            f"the link {shown} points to a placeholder domain",
            "Use the real URL, or pass it as a parameter",
            value=href,
            literal_only=True,
        )
    elif scheme == "http":
        yield HtmlIssue(
            "link_insecure", f"the link {shown} does not use TLS", "Use an https: URL", value=href, error=False
        )


def _make_malformed_link_issue(href: str) -> HtmlIssue:
    return HtmlIssue(
        "link_malformed", f"the link {href[:200]!r} is not a valid URL", "Use the form https://host/path", value=href
    )


def _is_local_host(host: str) -> bool:
    if host == "localhost" or host.endswith((".localhost", ".local", ".internal")):
        return True
    try:
        address = ip_address(host)
    except ValueError:
        return False
    return address.is_private or address.is_unspecified
