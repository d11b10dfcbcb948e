"""Find the ``cid:`` images of an HTML body that no attachment provides.

Such an email is still sent: the image may be optional, hidden, or part of a customer's quoted reply.
"""

import re
from collections.abc import Iterable, Iterator
from typing import Final
from urllib.parse import unquote

from outbox_mail.mail.compose.content import RenderedContent
from outbox_mail.mail.templates.html.html_tokenizer import iter_attributes, tokenize_html

# Starting with a literal makes the search many times faster.
_CID_URL: Final = re.compile(r""":(?<=\b[Cc][Ii][Dd]:)(?<!/...:)([^\s"'<>(),;&]+)""")
_IMAGE_ATTRIBUTES: Final = frozenset({"src", "srcset", "background", "style"})


def find_missing_images(content: RenderedContent, attached_ids: Iterable[str | None] = ()) -> list[str]:
    """Return the content ids that the HTML displays, but that neither the template nor an attachment provides."""
    html = content.html or ""
    provided = {*attached_ids, *(image.content_id for image in content.images)}

    def find_in(text: str) -> list[str]:
        return [id_ for id_ in _CID_URL.findall(text) if id_ not in provided and unquote(id_) not in provided]

    # Few emails have a candidate, and the others need not be parsed.
    if not find_in(html):
        return []
    return list(dict.fromkeys(id_ for source in _iter_image_sources(html) for id_ in find_in(source)))


def describe_missing_image(content_id: str) -> tuple[str, str]:
    """Return the problem and the remedy."""
    shown = content_id[:100]
    return (
        f"the image cid:{shown} is broken in an email that has no attachment with that content id",
        f'Enqueue an attachment with content_id="{shown}", or name a file in the template\'s folder instead',
    )


def _iter_image_sources(html: str) -> Iterator[str]:
    for token in tokenize_html(html):
        if token.kind == "#style":
            yield html[token.start : token.end]
        elif not token.kind.startswith("#"):
            for name, start, end in iter_attributes(html, token):
                if name in _IMAGE_ATTRIBUTES:
                    yield html[start:end]
