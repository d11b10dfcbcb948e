"""Describes the tables and joins of SQLAlchemy models."""

from collections.abc import Sequence
from typing import Any

import sqlalchemy
from sqlalchemy.orm import Mapper

from outbox_mail.errors import InvalidRequestError
from outbox_mail.sync.kinds import Kind
from outbox_mail.sync.tables import Column, Join, Relationship, Table


def list_keys(kind: Kind, mapper: Mapper[Any]) -> list[Column]:
    """Return the key of the model's table, followed by those of the tables of its base classes and subclasses."""
    mappers = [*mapper.iterate_to_root(), *mapper.self_and_descendants]
    keys = [list(each.local_table.primary_key) or each.primary_key for each in mappers]
    return list(dict.fromkeys(_describe_column(kind, columns[0]) for columns in keys))


def follow_path(kind: Kind, path: str) -> list[Any]:
    """Return the relationship of each name in a path. Raises ``InvalidRequestError`` if one is wrong."""
    mapper, relationships = sqlalchemy.inspect(kind.model), []
    for name in path.split("."):
        if name not in mapper.relationships:
            problem = f"{mapper.class_.__name__} has no relationship {name!r}"
            raise InvalidRequestError(f"kind {kind.name}", problem, "Correct children or related")
        relationships.append(mapper.relationships[name])
        mapper = relationships[-1].mapper
    return relationships


def describe(kind: Kind, relationship: Any) -> Relationship:
    """Return the joins of a relationship."""
    steps = [relationship.local_remote_pairs]
    if relationship.secondary is not None:
        steps = [relationship.synchronize_pairs, [pair[::-1] for pair in relationship.secondary_synchronize_pairs]]
    return Relationship([_describe_join(kind, pairs) for pairs in steps], list_keys(kind, relationship.mapper))


def _describe_join(kind: Kind, pairs: Sequence[Any]) -> Join:
    """Return the join on one of the pairs of columns, which finds at least the same rows as all of them."""
    if not pairs:
        raise _build_unwatchable_error(kind)
    near, far = max(pairs, key=lambda pair: (pair[0].primary_key, pair[1].primary_key))
    return Join(_describe_column(kind, near), _describe_column(kind, far))


def _describe_column(kind: Kind, column: Any) -> Column:
    if not isinstance(getattr(column, "table", None), sqlalchemy.Table):
        raise _build_unwatchable_error(kind)
    return Column(Table(column.table.schema, str(column.table.name)), str(column.name))


def _build_unwatchable_error(kind: Kind) -> InvalidRequestError:
    advice = "Use models that are mapped to tables, and relationships that join their columns"
    return InvalidRequestError(f"kind {kind.name}", "it reads a query, which no trigger can watch", advice)
