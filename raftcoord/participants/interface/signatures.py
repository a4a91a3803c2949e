"""Inspects the signatures of a participant's user-defined functions."""

import inspect
from collections.abc import Callable, Sequence
from functools import lru_cache
from types import FunctionType, MethodType
from typing import Any, Final

from raftcoord._internal.concurrency.user_code import check_signature, get_signature
from raftcoord.errors import LocalProtocolError

_POSITIONAL: Final = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)


def any_signature(method: Callable[..., Any]) -> Callable[..., Any]:
    """Tell type checkers that an override may rename the parameters of ``method``, or add some.

    This has no effect at run time. Positional-only parameters would break calls that use the declared names.
    """
    return method


def check_parameters(function: object, parameters: Sequence[str], keywords: Sequence[str] = ()) -> None:
    """Check that ``function`` accepts these arguments, or raise LocalProtocolError.

    Decorated functions are not checked, because the decorator may add arguments.
    """
    if not hasattr(function, "__wrapped__"):
        check_signature(function, parameters, keywords)


def result_arguments(function: Callable[..., Any], result: Any, *, always: bool) -> tuple[list[Any], dict[str, Any]]:
    """Return the extra ``(args, kwargs)`` that pass ``result`` to a function such as ``confirm``.

    The value is passed to a parameter named ``result``, or to a third parameter that is required or defaults to None.
    If ``always`` is true, any third positional parameter qualifies, including ``*args``.
    """
    if isinstance(function, MethodType) and isinstance(function.__func__, FunctionType):
        parameters = _method_parameters(function.__func__)[2:]
    else:
        parameters = _parameters(function)[2:]
    for at, each in enumerate(parameters):
        is_next = at == 0 and each.kind in _POSITIONAL
        if is_next and (always or each.name == "result" or each.default is each.empty):
            return [result], {}
        if each.name == "result" and each.kind in (each.POSITIONAL_OR_KEYWORD, each.KEYWORD_ONLY):
            return [], {"result": result}
    for each in parameters[:1]:
        if each.kind is each.VAR_POSITIONAL:
            return [result] if always else [], {}
        if each.kind is not each.VAR_KEYWORD and (each.default is None or each.default is each.empty):
            return ([], {each.name: result}) if each.kind is each.KEYWORD_ONLY else ([result], {})
    return [], {}


def is_second_phase(function: object, first_phase: Callable[..., Any]) -> bool:
    """Return whether ``function`` declares the parameters ``(txid, payload, result)``.

    The last two can have any name. The first can also have the name that it has in ``first_phase``.
    """
    if not callable(function):
        return False
    more, keywords = result_arguments(function, "result", always=True)
    try:
        check_parameters(function, ["txid", "payload", *more], list(keywords))
    except LocalProtocolError:
        return False
    first_names = ["txid", *(each.name for each in _parameters(first_phase)[:1])]
    return bool(more or keywords) and _parameters(function)[0].name in first_names


@lru_cache
def _method_parameters(function: Callable[..., Any]) -> list[inspect.Parameter]:
    """Return the parameters after ``self``. Caching by the bound method would keep its participant alive."""
    return _parameters(MethodType(function, object()))


def _parameters(function: Callable[..., Any]) -> list[inspect.Parameter]:
    """Return the parameters of ``function``, or of the wrapped function if a decorator forwards ``*args``."""
    for follow_wrapped in False, True:
        parameters = list(get_signature(function, follow_wrapped=follow_wrapped).parameters.values())
        at = next((at for at, each in enumerate(parameters) if each.kind is each.VAR_POSITIONAL), None)
        if at is None:
            return parameters
    assert at is not None
    return [*[parameters[at]] * max(0, 2 - at), *parameters]  # *args also takes the first two arguments
