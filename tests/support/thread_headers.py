"""Values of In-Reply-To and References as other mail programs write them."""

from typing import Final

THREAD: Final = [f"<{number:03}{'a' * 90}@mail.example>" for number in range(50)]
_BOTH: Final = "<a@x.test> <b@x.test>"

UNTIDY_VALUES: Final[dict[str, tuple[str | None, str | None]]] = {
    "folded": ("\r\n <a@x.test>\r\n\t<b@x.test>", _BOTH),
    "folded within an id": ("<a@x.\n test> <b@x.test>", _BOTH),
    "commas": ("<a@x.test>,<b@x.test>", _BOTH),
    "no spaces": ("<a@x.test><b@x.test>", _BOTH),
    "no brackets": ("a@x.test, b@x.test", _BOTH),
    "comment": ("<a@x.test> (from Ayşe <ayse@x.test>) <b@x.test>", _BOTH),
    "truncated": ("<a@x.test> <b@x.test> <c@x.t", _BOTH),
    "encoded": ("=?utf-8?q?=3Ca=40x=2E?= =?utf-8?q?test=3E?= <b@x.test>", _BOTH),
    "unknown charset": ("<a@x.test> <=?nope?q?c?=@x.test> <b@x.test>", _BOTH),
    "non-ASCII id": ("<a@x.test> <ş@x.test> <b@x.test>", _BOTH),
    "control characters": ("<a@x.test>\0\u2028<\x1b@x.test> <b@x.test>\x7f", _BOTH),
    "lone surrogate": ("<a@x.test> \ud800 <b@x.test>", _BOTH),
    "injection": ("<a@x.test>\r\nBcc: eve@x.test\r\n\r\n<b@x.test>", _BOTH),
    "encoded injection": ("<a@x.test> =?utf-8?q?=0D=0ABcc:_eve@x.test?= <b@x.test>", _BOTH),
    "huge id": (f"<a@x.test> <{'c' * 200_000}@x.test> <b@x.test>", _BOTH),
    "only a huge id": (f"<{'c' * 5000}@x.test>", None),
    "no id": ("Your message of Monday", None),
    "empty id": ("<>", None),
    "empty": ("", None),
    "missing": (None, None),
}
"""Each value, and the header that is sent for it."""
