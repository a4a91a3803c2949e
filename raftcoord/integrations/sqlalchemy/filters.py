"""Finds the relationships that a query's options and conditions filter.

Like internals.py, this file uses SQLAlchemy's private names.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from sqlalchemy import ClauseList, ColumnClause, ColumnElement, Table, inspect, orm


def find_filters(source: Any, *, checks_joins: bool = False) -> set[Any]:
    """Return the attributes and mappers that loader options give their own SQL.

    Attributes come from ``contains_eager``, ``and_`` and ``with_expression``, mappers from ``with_loader_criteria``.
    ``source`` is a statement, or the state of an object. A state has the filters that a refresh applies again.
    With ``checks_joins``, ``contains_eager`` counts only if the statement has a condition on the members.
    """
    is_state = isinstance(source, orm.InstanceState)
    options = source.load_options if is_state else getattr(source, "_with_options", ())
    loads: Any = (each for option in options if isinstance(option, orm.Load) for each in option.context)
    if is_state:
        loads = (each for each in loads if each.strategy == (("lazy", "joined"),) and each._extra_criteria)
    if checks_joins:
        loads = (each for each in loads if "eager_from_alias" not in each.local_opts or _has_condition(source, each))
    keys = {"eager_from_alias", "expression"}  # SQLAlchemy 2.0.0 uses the second
    paths = (each.path.path for each in loads if keys.intersection(each.local_opts) or each._extra_criteria)
    mappers = {
        each for option in options if isinstance(option, orm.LoaderCriteriaOption) for each in option._all_mappers()
    }
    return mappers | {each for path in paths for each in path[-2:] if isinstance(each, orm.MapperProperty)}


def _has_condition(statement: Any, load: Any) -> bool:
    """Return whether WHERE, ON or a subquery restricts the members that the ``contains_eager`` option ``load`` reads.

    A condition on a table that is joined to the members restricts them too. SQL text is not examined.
    """
    relationship, alias = load.path.path[-2], load.local_opts["eager_from_alias"]
    if hasattr(alias, "element") and not isinstance(alias.element, Table):
        return True
    columns = set((relationship.entity.selectable if alias is None else alias).columns)
    conditions = list(getattr(statement, "_where_criteria", ()))
    for part in (each for join in getattr(statement, "_setup_joins", ()) for each in join[:2]):
        conditions += getattr(part, "_extra_criteria", [part])
        if isinstance(part, orm.QueryableAttribute) and columns.issuperset(part.parent.selectable.columns):
            columns.update(inspect(part._of_type or part.property.entity).selectable.columns)
    keys = {each for pair in relationship.local_remote_pairs for each in pair}
    return any(each in columns and keys.isdisjoint(each.proxy_set) for each in _find_columns(conditions))


def _find_columns(elements: Iterable[Any]) -> Iterator[Any]:
    """Yield the columns in SQL expressions, except those in subqueries."""
    for each in elements:
        if isinstance(each, ColumnClause):
            yield each
        elif isinstance(each, ColumnElement | ClauseList):
            yield from _find_columns(each.get_children())
