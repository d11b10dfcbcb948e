"""Remove the case and accents from a name, so that "muller" finds "Müller".

Recipients are indexed in SQL and searched for in Python, so each step exists in both.
"""

import re
import unicodedata
from typing import Final

# Both languages read these escapes. They keep the SQL in ASCII, which is valid in a database of any encoding.
_ACCENTS: Final = (
    r"[\u0300-\u036f\u0483-\u0487\u0591-\u05bd\u05bf\u05c1\u05c2\u05c4\u05c5\u05c7\u0610-\u061a\u064b-\u065f\u0670"
    r"\u093c\u1ab0-\u1aff\u1dc0-\u1dff\u20d0-\u20ff\u3099\u309a\ufe20-\ufe2f]"
)
_SHARP_S: Final = r"[\u00df\u1e9e]"
_DOTLESS_I: Final = r"\u0131"


def fold_name(name: str) -> str:
    """Return the name in lowercase and without accents."""
    plain = re.sub(_ACCENTS, "", unicodedata.normalize("NFKD", name)).lower()
    plain = re.sub(_DOTLESS_I, "i", re.sub(_SHARP_S, "ss", plain))
    return unicodedata.normalize("NFC", plain)


def build_fold_name_sql(name: str) -> str:
    """Return the SQL form of ``fold_name()`` for the expression ``name``. It requires a UTF-8 database."""
    # Lowercase in the C locale first, because a Turkish database locale would not map I to i.
    plain = f"""lower(lower(regexp_replace(normalize({name}, NFKD), '{_ACCENTS}', '', 'g') COLLATE "C")
        COLLATE "default")"""
    plain = f"regexp_replace(regexp_replace({plain}, '{_SHARP_S}', 'ss', 'g'), '{_DOTLESS_I}', 'i', 'g')"
    return f"normalize({plain}, NFC)"


def list_stored_spellings(word: str) -> set[str]:
    """Return the spellings that a folded word may have in the index.

    Greek has a second sigma for the end of a word, which only some locales produce. A database in the C locale
    lowercases only ASCII letters, so it stores a capitalized Greek or Cyrillic name as it is.
    """
    spellings = {word.upper()}
    for lowercase in (word.casefold(), word.upper().lower()):
        spellings |= {lowercase, lowercase.capitalize()}
    # bytes.lower() leaves non-ASCII letters unchanged, like the C locale.
    return {spelling.encode().lower().decode() for spelling in spellings}
