"""Combine query strings without changing how their author encoded them."""

from __future__ import annotations

from collections.abc import Container
from urllib.parse import unquote_plus

import httpx


def encode_params(params: httpx.QueryParams) -> str:
    """Encode the parameters with ``%20`` for spaces, because OData servers read ``+`` as a plus sign."""
    return str(params).replace("+", "%20")


def remove_fields(query: str, names: Container[str]) -> str:
    """Return the query without the fields that have one of the names."""
    return "&".join(field for field in query.split("&") if unquote_plus(field.partition("=")[0]) not in names)


def add_missing_fields(query: str, *defaults: str) -> str:
    """Append the fields of each default query whose names are not present yet."""
    for default in filter(None, defaults):
        query = "&".join(filter(None, [query, remove_fields(default, httpx.QueryParams(query))]))
    return query


def replace_query(url: httpx.URL, query: str) -> httpx.URL:
    """Return the URL with the given query."""
    return url if url.query == query.encode() else url.copy_with(query=query.encode() or None)
