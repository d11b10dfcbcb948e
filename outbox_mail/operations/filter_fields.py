"""The text filters of each channel. The CLI's options and the console's search forms are built from them.

To add a filter, declare it here, and give ``MessageFilter`` its attribute and SQL condition. The CLI reads this module
at startup, so it imports nothing from the project.
"""

from dataclasses import dataclass, replace
from typing import Final


@dataclass(frozen=True, slots=True, kw_only=True)
class FilterField:
    """A filter whose value an operator types, to select messages for a list, an export or an action."""

    name: str
    """The name of the console's form field and, with hyphens, of the command-line option."""
    attribute: str
    """The ``MessageFilter`` attribute that takes the value."""
    help: str
    label: str
    placeholder: str = ""
    input_type: str = "text"
    is_personal: bool = False
    """Whether the value may identify a person, and therefore never appears in a URL."""
    is_primary: bool = False
    """Whether the console shows the field without opening "More filters"."""
    is_repeatable: bool = False

    @property
    def option(self) -> str:
        """The command-line option, such as ``--error-code``."""
        return "--" + self.name.replace("_", "-")


_TO: Final = FilterField(
    name="to",
    attribute="recipient",
    help="Filter by all or part of a recipient's address or name. May be repeated. Pass '-' to read a list from "
    "standard input.",
    label="Address, name or domain",
    placeholder="@example.com",
    input_type="search",
    is_personal=True,
    is_primary=True,
    is_repeatable=True,
)
_SUBJECT: Final = FilterField(
    name="subject",
    attribute="subject",
    help="Filter by whole words of the subject, such as an invoice number.",
    label="Subject",
    placeholder="Whole words",
    input_type="search",
    is_personal=True,
    is_primary=True,
)
_TEMPLATE: Final = FilterField(
    name="template", attribute="kind", help="Filter by template.", label="Template", is_primary=True
)
_PROVIDER: Final = FilterField(
    name="provider", attribute="provider", help="Filter by the provider of the latest attempt.", label="Provider"
)
_DESTINATION: Final = FilterField(
    name="destination", attribute="provider", help="Filter by destination.", label="Destination", is_primary=True
)
_TYPE: Final = FilterField(name="type", attribute="kind", help="Filter by type.", label="Type", is_primary=True)
ENTITY: Final = FilterField(
    name="entity",
    attribute="entity",
    help="Filter by business entity, such as order:42.",
    label="Entity",
    placeholder="order:42",
    is_personal=True,
    is_primary=True,
)
_ERROR_CODE: Final = FilterField(
    name="error_code",
    attribute="error_code",
    help="Filter by error code, such as smtp_550 or expired.",
    label="Error code",
)
_TAG: Final = FilterField(name="tag", attribute="tag", help="Filter by tag.", label="Tag", is_personal=True)
_ORDERING_KEY: Final = FilterField(
    name="ordering_key",
    attribute="ordering_key",
    help="Filter by ordering key.",
    label="Ordering key",
    is_personal=True,
)
ACCOUNT: Final = FilterField(name="account", attribute="account", help="Filter by account.", label="Account")

FILTER_FIELDS: Final = {
    "mail": (_TO, _SUBJECT, _TEMPLATE, ENTITY, _ERROR_CODE, _PROVIDER, _TAG, _ORDERING_KEY, ACCOUNT),
    "events": (_DESTINATION, _TYPE, ENTITY, replace(_ERROR_CODE, is_primary=True), _TAG, _ORDERING_KEY, ACCOUNT),
}
"""The fields of each channel, in display order."""
