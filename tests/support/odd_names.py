"""Names that customers might type, by accident or to send an email to someone else."""

import random
from typing import Final

_FRAGMENTS: Final = (
    *"\"\\,;:<>()[]@.' \t\r\n\0\x1b\x7f\x85\xa0",
    *"\u200b\u200e\u200f\u2028\u202e\u2066\ufeff\ud83d\udc00",
    "Ada",
    "Yılmaz",
    "漢字",
    "👩‍💻",
    "eve@evil.example",
    "<eve@evil.example>",
    '" <eve@evil.example>, "',
    "\r\nBcc: eve@evil.example",
    "=?",
    "?=",
    "=?utf-8?q?",
    "=?utf-8?q?=0D=0ABcc=3A_eve=40evil=2Eexample?=",
    "=?utf-8?q?=22_=3Ceve=40evil=2Eexample=3E=2C_=22?=",
    "=?utf-8?q?=3D=3Futf-8=3Fq=3Fa=3F=3D?=",
    "=?utf-8?b?*?=",
    "=?nonsense?q?a?=",
    "{{ name }}",
)
_WHOLE_NAMES: Final = (None, "", "eve@evil.example", "Eve <eve@evil.example>", "Ada @ Acme", "x" * 5000, '"' * 5000)


def generate_odd_names(count: int) -> list[str | None]:
    """Return ``count`` names, which are the same on every run."""
    chance = random.Random(7)
    names = list(_WHOLE_NAMES)
    while len(names) < count:
        length = chance.choice((1, 2, 3, 5, 8, 100))
        names.append("".join(chance.choices(_FRAGMENTS, k=length)))
    return names
