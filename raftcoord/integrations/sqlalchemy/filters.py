"""Finds the relationships that a query's options and conditions filter.

This analysis is frozen; add no further rules. It judges a query by its structure, so it can never be complete. The
manual instead tells users to load related rows in the locking query, which needs no analysis.

Like internals.py, this file uses SQLAlchemy's private names.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from operator import eq
from typing import Any

from sqlalchemy import ClauseList, ColumnClause, ColumnElement, ScalarSelect, Select, Table, inspect, orm
from sqlalchemy.exc import NoReferenceError
from sqlalchemy.sql.selectable import SelectStatementGrouping


def find_criteria(state: Any) -> set[Any]:
    """Return the mappers that an object's ``with_loader_criteria`` options filter."""
    return {each for each in find_filters(state) if isinstance(each, orm.Mapper)}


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
    (owner, relationship), alias = load.path.path[-3:-1], load.local_opts["eager_from_alias"]
    if hasattr(alias, "element") and not _has_all_rows(alias.element):
        return True
    columns = (_get_columns(alias) or _get_columns(relationship.entity)) | _get_columns(relationship.secondary)
    conditions = list(getattr(statement, "_where_criteria", ()))
    for target, on, _, flags in getattr(statement, "_setup_joins", ()):
        attribute: Any = next((each for each in (target, on) if isinstance(each, orm.QueryableAttribute)), None)
        joined = _get_columns((target._of_type or target.property.entity) if target is attribute else target)
        if not flags["isouter"] or joined & columns:  # an outer join to another table removes no member
            conditions += getattr(attribute, "_extra_criteria", [on])
        if attribute is not None:
            starts_at_members = columns >= _get_columns(attribute.parent)
        elif on is not None:
            starts_at_members = not columns.isdisjoint(_find_columns([on], omits_links=False))
        else:
            starts_at_members = _refers_to(joined, columns) or _refers_to(columns, joined)
        if starts_at_members:
            columns |= joined - _get_columns(owner)
    owner_keys = {each for _, each in relationship.synchronize_pairs or relationship.local_remote_pairs}
    tested = columns.intersection(_find_columns(conditions, omits_links=True))
    return any(owner_keys.isdisjoint(each.proxy_set) for each in tested)


def _has_all_rows(source: Any) -> bool:
    """Return whether ``source`` is a table, or a plain subquery such as the one for an inherited class."""
    if not isinstance(source, Select):
        return isinstance(source, Table)
    return not (source._where_criteria or source._has_row_limiting_clause or source._distinct or source._setup_joins)


def _get_columns(source: Any) -> set[Any]:
    selectable = getattr(inspect(source, raiseerr=False), "selectable", None)
    return set(getattr(selectable, "columns", ()))


def _refers_to(columns: Iterable[Any], targets: Iterable[Any]) -> bool:
    """Return whether one of ``columns`` has a foreign key to one of ``targets``."""
    for key in (key for each in columns for key in each.foreign_keys):
        with suppress(NoReferenceError):  # the key's table need not be declared
            if any(key.column in each.proxy_set for each in targets):
                return True
    return False


def _find_columns(elements: Iterable[Any], *, omits_links: bool) -> Iterator[Any]:
    """Yield the outer query's columns in SQL expressions. A link compares a foreign key with its target."""
    for each in elements:
        if isinstance(each, ColumnClause):
            yield each
        elif isinstance(each, ScalarSelect | SelectStatementGrouping):  # SQLAlchemy 2.0 uses the second
            query: Any = each.element
            if tables := getattr(query, "_correlate_except", None):  # has() and any() name their own tables
                found = set(_find_columns(query._where_criteria, omits_links=False))
                yield from found.difference(*map(_get_columns, tables))
        elif isinstance(each, ColumnElement | ClauseList):
            parts = list(each.get_children())
            pair = [part for part in parts if isinstance(part, ColumnClause)]
            if not (omits_links and getattr(each, "operator", None) is eq and _refers_to(pair, pair)):
                yield from _find_columns(parts, omits_links=omits_links)
