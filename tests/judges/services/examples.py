"""Fixed stories. Each fails if one of the protocol's rules is removed."""

from typing import Any

from tests.judges.services.stories import (
    Await,
    Call,
    Fault,
    First,
    Hook,
    Later,
    Raise,
    Request,
    Step,
    Story,
    Task,
    Violate,
    Write,
)
from tests.judges.steps.stories import Savepoint, Try

_ALL = [Write(), Step(), Task(), Hook()]
_PAY = Call([Write()], "payment")
_TREE = [*_ALL, Call(_ALL, "points", thread="parallel"), Call([*_ALL, Write(True), Call(_ALL, "payment")])]


def _story(*body: Any, attempts: int = 1, entry: str = "plain") -> Story:
    return Story([Request([Write(), *body], attempts=attempts)], entry)


EXAMPLES = {
    "tree": _story(*_TREE),
    "sqlalchemy-tree": _story(*_TREE, entry="sqlalchemy"),
    "django-tree": _story(*_TREE, Fault("pause", database="payment"), entry="django"),
    "abort": _story(Call([*_ALL, Call(_ALL, "payment")]), Raise()),
    "call-after-refusal": _story(Try([Call([*_ALL, Raise("status")])]), Call(_ALL)),
    "savepoint-over-call": _story(Try([Savepoint([_PAY, Raise()])])),
    "savepoint-over-running-call": _story(Try([Savepoint([Call([Write()], thread="parallel"), Raise()])])),
    "savepoint-during-call": _story(Call([Write()], thread="parallel"), Try([Savepoint([Await(), Raise()])])),
    "forgotten-call": _story(Call([Write()], thread="forgotten")),
    "undecorated": _story(Try([Call([], network="undecorated")]), attempts=2),
    "nested-undecorated": _story(Try([Call([Try([Call([], "payment", network="undecorated")]), Raise()])]), attempts=2),
    "nested-bad-gateway": _story(Call([Call([], "payment", network="bad-gateway")]), attempts=2),
    "nested-throttled": _story(Call([Try([Call([], "payment", network="throttled")]), Raise()]), attempts=2),
    "unsendable": _story(Try([Call([], network="unsendable")]), attempts=2),
    "redirect-without-work": _story(Call([Hook()], key="b", status=302), entry="django"),
    "redirects-after-work": _story(
        Call([Write(True)], status=302), Call([Call([Task()], "points", status=303)], "payment", status=303)
    ),
    "no-ticket": _story(Try([Call([Write()], network="no-ticket")])),
    "cached-refusal": _story(Try([Call([Raise()])]), Try([Call([Write()], network="cached")])),
    "key-in-progress": _story(Call([Write()], key="b"), Request([Try([Call([Write()], key="b")])])),
    "stored-response": Story([Request([Call([*_ALL, _PAY], key="b")])] * 2),
    "duplicate-without-writes": _story(
        Call([Hook(), First([_PAY]), Later([Call([Write()], "points")])], network="echo")
    ),
    "duplicate-after-commit": _story(Call(_ALL, network="late-copy")),
    "duplicate-before-rollback": _story(Call([Write(), First([Violate()])], network="overtaken")),
    "request-after-abort": _story(Try([Call(_ALL, network="late")])),
    "serializable": Story([Request([Call([Request([Call([Write()])]), Write()])])], is_serializable=True),
    "refusal-after-nested-call": _story(Try([Call([_PAY, Raise()])]), attempts=2),
    "refusal-in-savepoint": _story(Try([Call([Savepoint([_PAY, Raise()])])]), attempts=2),
    "worker-before-decision": _story(Call(_ALL), Fault("worker", "before decision")),
    "slow-resolver": _story(Task(), Hook(), Call([Task(), Hook(), _PAY]), Fault("pause", database="payment")),
    "unnamed-branch": _story(Try([Call([*_ALL, First([Raise()])], network="echo")]), _PAY, Fault("pause")),
    "caller-stops-waiting": _story(
        Hook(), Call([Write()]), Fault("pause"), Fault("timeout", "after decision"), entry="django"
    ),
    "service-crash": _story(Call([*_ALL, Fault("crash")], network="repeat")),
    "service-crash-after-prepare": _story(Call([*_ALL, Fault("crash", "after prepare")], network="repeat"), attempts=2),
    "caller-crash": _story(Step(), Call(_ALL), Fault("crash")),
    "caller-crash-after-decision": _story(*_ALL, Call(_ALL), Fault("crash", "after decision")),
    "resolver-crash": _story(Call(_ALL), Fault("resolver", "after decision")),
    "node-crash": _story(Task(), Call(_ALL, network="late-copy"), Fault("node", "after decision")),
}
