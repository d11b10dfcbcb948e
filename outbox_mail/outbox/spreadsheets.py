"""Make CSV files safe to open in a spreadsheet."""

import re
from typing import Final

BYTE_ORDER_MARK: Final = "\ufeff"
"""Excel needs this at the start of a file to detect UTF-8."""
_FORMULA_START: Final = re.compile(r'(?:^|(?<=[;\r\n]))(?="*[=+\-@\t])|^(?=\r)')
"""Excel splits at semicolons in many locales. It then ignores the quoting, so a cell can also start inside a value."""


def escape_spreadsheet_formula(value: str) -> str:
    """Escape text that a spreadsheet would evaluate as a formula."""
    return _FORMULA_START.sub("'", value)
