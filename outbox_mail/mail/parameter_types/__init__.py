"""The ``parameter_types`` column, which holds what JSONB loses of an email's parameters.

The column maps the name of a parameter to ``{"shape": shape}``. A shape is one of:

- ``{"type": "decimal"}``, or ``date``, ``datetime``, ``time`` or ``timedelta``, for a string. A datetime may also have
  ``zone`` (a key of the time zone database), ``zone_name`` (the name of a fixed offset) and ``fold``. A UTC datetime
  may have ``display_zone``, the default zone of the date and time filters, and ``display_offset_seconds``, which they
  use if that zone is missing or unknown.
- ``{"members": {key: shape}, "order": [key, …]}`` for a dictionary. ``order`` is omitted if JSONB keeps the order.
- ``{"items": [shape, …], "indexes": [0, 1, 0, …]}`` for a list. ``items`` holds each distinct shape once, and
  ``indexes`` selects one for each item. ``indexes`` is omitted if all items have the same shape.
- ``null`` for a value that JSONB keeps as it is.

A dictionary's ``keys`` holds an entry, like that of a parameter, for each key that was not a plain string. There, a
shape may also be ``{"type": "integer"}``.

Any shape may have ``traits``, which ``mail/templates/data/traits.py`` lists. A ``default`` among them is an entry that
also has the JSON ``value``. ``stored`` is the JSON value of an enum member, so that an edited value does not keep its
name.

The stored text of a time ends at milliseconds. The remaining digits are listed in ``microseconds`` beside ``shape``,
one number for each datetime and time in the parameter, so that the lines of an order can share a shape.

The entry of a sensitive parameter is a ciphertext of the same JSON.
"""
