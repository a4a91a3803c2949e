"""The programs in the previous release's README and guides run on this code, except as the upgrade steps say.

The blocks come from that commit, so editing today's manual cannot hide a break. Each page has functions in ``manual``.
They supply what the page leaves to the reader, run the blocks in new processes against real nodes and databases, and
check their results. Every Python block must be used. Only addresses and names of the reader's servers are replaced.

These parts do not run:

- The blocks in ``OUTLINES``, which are not complete programs.
- Shell commands that install or configure other software, or that need several hosts. Most guides use a test cluster
  of one node instead of ``raftcoord init`` and ``raftcoord up``, which the README and the first cluster run.
- The README's ``scripts/demo`` and ``scripts/test``, which belong to their own commit. The drills are only dry runs,
  because they take too long.
- The reference, and the examples that no guide builds on.
"""

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.judges.releases.commits import PREVIOUS_RELEASE
from tests.judges.releases.manual import databases, django_sites, participants, steps, web
from tests.judges.releases.manual.project import Manual, Project, UpgradeStep
from tests.judges.releases.sources import ROOT, unpack

_WRITE_RESULT = 'write `raftcoord.result("trips.number")`'
UPGRADE_STEPS: tuple[UpgradeStep, ...] = (
    UpgradeStep(_WRITE_RESULT, "saga", "from raftcoord import Client\n", "from raftcoord import Client, result\n"),
    UpgradeStep(_WRITE_RESULT, "saga", '"trip": {"$result": "trips.number"}', '"trip": result("trips.number")'),
    UpgradeStep(
        _WRITE_RESULT,
        "checkout",
        '"cents": {"$result": "inventory.total"}',
        '"cents": raftcoord.result("inventory.total")',
    ),
    UpgradeStep(
        'Pass `operation="pay"`', "steps", 'key=f"pay {message.id}",', 'key=f"pay {message.id}", operation="pay",'
    ),
)
"""The exceptions. Each quotes a step from the changelog's first section, and applies it to a page's programs.

For example: ``UpgradeStep("Call it on `client.admin`", "locks", "client.held_locks(", "client.admin.held_locks(")``.
"""

OUTLINES = {"services": "def take(cart: Cart, session: SessionDep): ..."}
"""A line of each block that only outlines a program, keyed by page."""

PAGES: dict[str, list[Callable[[Project], None]]] = {
    "README": [participants.follow_readme],
    "checkout": [participants.follow_checkout],
    "custom-participant": [participants.follow_custom_participant],
    "databases": [databases.follow_databases],
    "django": [django_sites.follow_django, django_sites.follow_example_shop],
    "fastapi": [web.follow_fastapi],
    "first-cluster": [participants.follow_first_cluster],
    "flask": [web.follow_flask],
    "frameworks": [databases.follow_frameworks],
    "locks": [databases.follow_locks, databases.follow_snapshots],
    "models": [participants.follow_models],
    "mongodb": [participants.follow_mongodb],
    "outbox": [databases.follow_outbox, databases.follow_participant_outbox],
    "participants": [participants.follow_participants],
    "payments": [steps.follow_stripe, django_sites.follow_payments, django_sites.follow_flash_sale],
    "quickstart": [databases.follow_quickstart],
    "redis": [participants.follow_redis],
    "saga": [participants.follow_saga],
    "services": [django_sites.follow_services, web.follow_grpc],
    "sqlalchemy": [databases.follow_sqlalchemy],
    "steps": [steps.follow_steps, databases.follow_consumer],
    "test-your-program": [steps.follow_test_your_program],
}
"""The functions that follow each page. Each begins in an empty directory."""


@pytest.fixture(scope="module")
def manual(tmp_path_factory: pytest.TempPathFactory) -> Manual:
    return Manual(unpack(PREVIOUS_RELEASE, tmp_path_factory.mktemp("manual"), "README.md", "docs"), UPGRADE_STEPS)


@pytest.mark.slow("it runs a page's programs")
@pytest.mark.cluster
@pytest.mark.real_start
@pytest.mark.parametrize("page", PAGES)
def test_programs_of_previous_manual_run(
    page: str, manual: Manual, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    used = set()
    for follow in PAGES[page]:
        (directory := tmp_path / follow.__name__).mkdir()
        with Project(manual, page, directory, request) as project:
            follow(project)
            if page in OUTLINES:
                project.block(OUTLINES[page])
        used |= project.used
    assert [each for each in manual.list_programs(page) if each not in used] == []


def test_every_page_with_a_program_is_followed(manual: Manual) -> None:
    assert [page for page in manual.list_pages_with_programs() if page not in PAGES] == []


def test_changelog_has_the_step_of_every_exception() -> None:
    newest_section = (ROOT / "docs" / "CHANGELOG.md").read_text(encoding="utf-8").split("\n## ")[1]
    assert [step for step in UPGRADE_STEPS if not step.text or step.text not in newest_section] == []
