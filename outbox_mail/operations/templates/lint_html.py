"""What a rendered mail's HTML has that readers' programs will trip over. Nothing is fetched."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Any, Final, cast
from urllib.parse import urlsplit

from lxml import etree

MOST_HTML_BYTES: Final = 102_000
"""Gmail shows no more of a mail and hides the rest behind a link; observed, not documented by Google:
https://shkspr.mobi/blog/2019/05/102kb-ought-to-be-enough-for-any-email/"""

_OPENED: Final = frozenset({"http", "https", "mailto", "tel", "sms"})
_PLACEHOLDER_HOSTS: Final = ("example.com", "example.org", "example.net", "example", "invalid", "test")
_PLACEHOLDERS: Final = re.compile(
    r"#|todo|fixme|x{3,}|your[-_ ]?(?:link|url)(?:[-_ ]?here)?|insert[-_ ].*", re.IGNORECASE
)
# Styles stand in attributes by the time that a mail is looked at.
_STYLE_URL: Final = re.compile(r"url\(\s*['\"]?([^'\")\s]+)", re.IGNORECASE)
_BAD_CHARACTER: Final = re.compile(r"[\x00-\x20\x7f<>\"\\^`{|}]")


@dataclass(frozen=True, slots=True)
class Flaw:
    """Something in the HTML. ``value`` is the attribute's, by which its place in the template's files is found."""

    code: str
    problem: str
    advice: str
    value: str = ""
    error: bool = True
    literal_only: bool = False
    """It is a flaw only where the template itself has the value, not where a sample brought it."""


def html_flaws(html: str) -> list[Flaw]:
    """Every flaw once, in the order of the HTML."""
    reader = _Reader()
    # The standard library's parser takes cubic time for a tag that never ends.
    parser = etree.HTMLParser(encoding="utf-8", no_network=True, huge_tree=True, target=cast("Any", reader))
    parser.feed(html.replace("\0", "").encode("utf-8", "replace"))
    parser.close()
    size = len(html.encode("utf-8", "replace"))
    if size > MOST_HTML_BYTES:
        reader.flaws.append(
            Flaw(
                "html_too_large",
                f"the HTML has {size:,} bytes, and Gmail hides what comes after 102 KB",
                "Shorten the mail, or move repeated styles into <style>",
                error=False,
            )
        )
    return list(dict.fromkeys(reader.flaws))


class _Reader:
    """What libxml2 tells of each tag."""

    def __init__(self) -> None:
        self.flaws: list[Flaw] = []

    def start(self, tag: str, attributes: Mapping[str, str]) -> None:
        """A tag opens."""
        values = {name: value.strip() for name, value in attributes.items()}
        if tag in {"a", "area"} and ("href" in values or not ({"name", "id"} & values.keys())):
            self.flaws += link_flaws(values.get("href", ""))
        elif tag == "img":
            self.flaws += _image_flaws(values)
        others = [values.get("background", ""), *_STYLE_URL.findall(values.get("style", ""))]
        if "data:" not in (srcset := values.get("srcset", "")):
            others += [words[0] for candidate in srcset.split(",") if (words := candidate.split())]
        self.flaws += [flaw for source in others for flaw in _source_flaws(source)]

    def close(self) -> None:
        """All is read."""


def _image_flaws(values: Mapping[str, str]) -> Iterator[Flaw]:
    source = values.get("src", "")
    shown = f"<img src={source[:100]!r}>"
    if "alt" not in values:
        yield Flaw(
            "image_without_alt",
            f"{shown} has no alt text, which is all that many readers see of it",
            'Describe it: alt="…"; alt="" if it is mere decoration',
            value=source,
            error=False,
        )
    scheme = source.partition(":")[0].lower()
    if not source:
        yield Flaw("image_without_source", "an <img> has no src", "Name the picture, or take the tag out")
    elif scheme == "http":
        yield Flaw("image_insecure", f"{shown} is loaded without TLS", "Use https:", value=source, error=False)
    elif scheme not in {"https", "cid", "data"}:
        yield Flaw(
            "image_unreachable",
            f"{shown} leads nowhere in a mail",
            "Put the file into the template's folder, or write an https: address",
            value=source,
        )


def _source_flaws(source: str) -> Iterator[Flaw]:
    """Of a background, or of a picture's other resolutions."""
    if source and source.partition(":")[0].lower() not in {"http", "https", "cid", "data"}:
        yield Flaw(
            "image_unreachable",
            f"the picture {source[:100]!r} leads nowhere in a mail",
            "Put the file into the template's folder, or write an https: address",
            value=source,
        )


def link_flaws(href: str) -> Iterator[Flaw]:
    """What is wrong with a link's address."""
    shown = repr(href[:200])
    if not href:
        yield Flaw("link_empty", "a link has no address", "Write its href, or take the link out")
        return
    if _PLACEHOLDERS.fullmatch(href):
        yield Flaw("link_placeholder", f"the link {shown} is a placeholder", "Write the address", value=href)
        return
    if href.startswith("#"):
        return
    if "%7b%7b" in href.lower():
        yield Flaw(
            "link_placeholder",
            f"the link {shown} has the braces of a parameter as an editor escaped them",
            "Write {{ … }} in the file itself",
            value=href,
        )
        return
    try:
        parts = urlsplit(href)
        host = (parts.hostname or "").rstrip(".")
        _ = parts.port
    except ValueError:
        yield _malformed(href)
        return
    if not parts.scheme:
        yield Flaw(
            "link_relative",
            f"the link {shown} is relative, and a mail has no address that it could be relative to",
            "Write it whole: https://…",
            value=href,
        )
    elif parts.scheme not in _OPENED:
        yield Flaw(
            "link_scheme",
            f"the link {shown} begins with {parts.scheme[:30]!r}, which readers of mail do not open",
            "Use https:, mailto: or tel:",
            value=href,
        )
    elif parts.scheme in {"http", "https"}:
        yield from _web_flaws(href, parts.scheme, host)
    elif _BAD_CHARACTER.search(href) or not parts.path:
        yield _malformed(href)


def _web_flaws(href: str, scheme: str, host: str) -> Iterator[Flaw]:
    shown = repr(href[:200])
    if not host or _BAD_CHARACTER.search(href) or ".." in host or not re.match(r"https?://", href, re.IGNORECASE):
        yield _malformed(href)
    elif _is_local(host):
        yield Flaw(
            "link_local", f"the link {shown} leads to the reader's own machine", "Write the public address", href
        )
    elif any(host == name or host.endswith(f".{name}") for name in _PLACEHOLDER_HOSTS):
        yield Flaw(
            "link_placeholder",
            f"the link {shown} leads to a host that stands for no one",
            "Write the real address, or pass it as a parameter",
            value=href,
            literal_only=True,
        )
    elif scheme == "http":
        yield Flaw("link_insecure", f"the link {shown} goes without TLS", "Use https:", value=href, error=False)


def _malformed(href: str) -> Flaw:
    return Flaw("link_malformed", f"the link {href[:200]!r} is no address", "Mend it: https://host/path", value=href)


def _is_local(host: str) -> bool:
    if host == "localhost" or host.endswith((".localhost", ".local", ".internal")):
        return True
    try:
        address = ip_address(host)
    except ValueError:
        return False
    return address.is_private or address.is_unspecified
