"""Describes the tables and joins of Django models."""

# ruff: noqa: SLF001 - _meta is part of Django's public API

from typing import Any

from outbox_mail.errors import InvalidRequestError
from outbox_mail.sync.kinds import Kind
from outbox_mail.sync.tables import Column, Join, Relationship, Table


def list_keys(model: Any) -> list[Column]:
    """Return the key of the model's table, followed by those of the tables that it inherits from."""
    concrete = model._meta.concrete_model
    keys = [each._meta.pk for each in (concrete, *concrete._meta.all_parents)]
    return [_describe_column(key) for key in keys if key.column]


def follow_path(kind: Kind, path: str) -> list[Any]:
    """Return the field or reverse relation of each name in a path. Raises ``InvalidRequestError`` if one is wrong."""
    model, relations = kind.model, []
    for name in path.split("."):
        relation = next((each for each in model._meta.get_fields() if _get_accessor_name(each) == name), None)
        if relation is None or relation.related_model is None:
            advice = "Use the name of a foreign key or many-to-many field, or a related_name such as 'line_set'"
            raise InvalidRequestError(f"kind {kind.name}", f"{model.__name__} has no relation {name!r}", advice)
        relations.append(relation)
        model = relation.related_model
    return relations


def describe(relation: Any) -> Relationship:
    """Return the joins of a field or reverse relation. Of several columns, one finds at least the same rows."""
    joins = []
    for step in relation.path_infos:
        pairs = step.join_field.get_joining_fields()
        near, far = max(pairs, key=lambda pair: (pair[0].primary_key, pair[1].primary_key))
        joins.append(Join(_describe_column(near), _describe_column(far)))
    return Relationship(joins, list_keys(relation.related_model))


def _get_accessor_name(field: Any) -> Any:
    return field.get_accessor_name() if hasattr(field, "get_accessor_name") else field.name


def _describe_column(field: Any) -> Column:
    # A db_table names its schema in the form '"sales"."order"'.
    schema, _, name = field.model._meta.db_table.strip('"').rpartition('"."')
    return Column(Table(schema or None, name), field.column)
