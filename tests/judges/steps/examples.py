"""Stories that every run plays first, because few seeds generate them. Add the reduced story of each fixed bug."""

from tests.judges.steps.entries import ENTRIES
from tests.judges.steps.stories import (
    HOUR,
    Gather,
    Interrupt,
    Nest,
    Part,
    Publish,
    Raise,
    Request,
    Reserve,
    Savepoint,
    Step,
    Story,
    Task,
    Timeout,
    Try,
    Wait,
    Worker,
    Write,
)

CRASH = Interrupt("crash", 0)


def rolled_back(*body: Part) -> Try:
    return Try([Savepoint([*body, Raise()])])


def requests(entry: str, *bodies: list[Part]) -> Story:
    return Story([Request(body, key=None if "block" in entry else "a") for body in bodies], entry)


EXAMPLES = [
    # Work that outlives its transaction or its caller
    requests("client-run-async", [Gather([Raise(), Step()])]),
    requests("django-block-async", [Gather([Savepoint([Step()]), Raise()])]),
    requests("django-block-testcase-async", [Gather([Savepoint([Step()]), Raise()])]),
    requests("sqlalchemy-block-async", [Interrupt("cancel", 1), Gather([Raise(), Step()])]),
    requests("django-view-async", [Try([Timeout([Step()])]), Try([Timeout([Task()], 0)])]),
    requests("client-run-async", [Gather([Step(), rolled_back(Step(amount=2))])]),
    requests("django-block-async", [rolled_back(Step()), Step(amount=2)]),
    *(
        requests(f"{kind}-block-async", [Gather([Reserve(2), rolled_back(Reserve(8), Publish())]), Publish()])
        for kind in ("client", "sqlalchemy", "django")
    ),
    # A second transaction. A session's own block behaves like a plain one until its first task.
    *(
        requests(entry, [Task()] * ("sqlalchemy-block" in entry) + [Gather([Nest()]) if "async" in entry else Nest()])
        for entry in ENTRIES
        if "native" not in entry
    ),
    # The order of calls and undos
    requests("client-run", [Step("grant"), CRASH], [Step("grant", 2)]),
    requests("client-run", [rolled_back(Step("grant"), Step("grant", 2)), Step("grant", 2)]),
    requests("django-decorator-testcase", [rolled_back(Step("grant"), Step("grant", 2)), Step("grant", 2)]),
    requests("django-decorator-testcase", [rolled_back(Step("strict"), Step()), Step("strict"), Raise()]),
    requests("client-run", [rolled_back(Step("grant", undo=("down",))), Step("grant", 2)]),
    requests("client-run", [Try([Step("grant", call=("lost", "down"))]), Step("grant", 2)]),
    requests("client-run", [Step("grant", call=("lost", *["down"] * 3))], [Step(), Step("grant", 2)]),
    requests("client-run", [Step("grant"), Step("grant", 2, undo=("down",) * 3), Raise()]),
    # Undos, tasks and hooks after the end
    requests("flask-view", [Step(), CRASH], [Step(), Task(), Write("second")], [Step()]),
    requests("django-block", [Step("recorded"), Raise()]),
    requests("client-run", [Task(), Write("second"), Interrupt("worker", "before commit second")]),
    Story([Request([], key="a", decision="after-decision")], "django-view"),
    Story([Request([Step(), CRASH]), Worker(is_eager=True, crash_at="call"), Wait(25 * HOUR)], "client-run"),
    *(
        Story([Request([Task(), rolled_back(Task()), Task()]), Request([Task(), Raise()])], entry)
        for entry in ("django-native", "sqlalchemy-native", "sqlalchemy-native-async")
    ),
    # The failure points that crash_test uses
    *(
        requests("client-run", [Interrupt("crash", at), Step(), Task(), Write("second")])
        for at in ("before step charge", "after step charge", "after prepare second", "after decision")
    ),
    Story([Request([Step(), CRASH]), Worker(is_eager=True, crash_at="after undo undo")], "client-run"),
    Story([Request([Task()]), Worker(is_eager=True, crash_at="after task mail")], "client-run"),
]
