"""The programs in the previous release's README and guides run on this code, except as the upgrade steps say.

The blocks come from that commit, so editing today's manual cannot hide a break. Each page has a function in ``manual``.
It supplies what the page leaves to the reader, runs the blocks in new processes against real nodes and databases, and
checks their results. Every Python block must be used. Only addresses and names of the reader's servers are replaced.

These parts do not run:

- The blocks in ``OUTLINES``, which are not complete programs.
- Shell commands that install or configure other software, or that need several hosts. Most guides use a test cluster
  of one node instead of ``raftcoord init`` and ``raftcoord up``, which the README runs.
- The README's ``scripts/demo`` and ``scripts/test``, which belong to their own commit. Its drill is only a dry run, and
  the participants guide's drill is left out, because each takes too long.
- The reference, and the examples that no guide builds on.
"""

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.judges.releases.commits import PREVIOUS_RELEASE
from tests.judges.releases.manual import databases, django_sites, participants, steps, web
from tests.judges.releases.manual.project import Manual, Project, UpgradeStep
from tests.judges.releases.sources import ROOT, unpack

_SEND_UUID = "Send a random UUID as the key"
UPGRADE_STEPS: tuple[UpgradeStep, ...] = (
    UpgradeStep(_SEND_UUID, "tutorial", "order-4711", django_sites.RANDOM_KEY),
    UpgradeStep(_SEND_UUID, "tutorial", 'key="k"', f'key="{django_sites.RANDOM_KEY}"'),
    UpgradeStep(_SEND_UUID, "services", '"Idempotency-Key": "1"', f'"Idempotency-Key": "{django_sites.RANDOM_KEY}"'),
    UpgradeStep(
        "`RAFTCOORD_COMMIT_AFTER_UNDO` in Flask", "flask", 'app.config["RAFTCOORD_COMMIT_AFTER_UNDO"] = False\n', ""
    ),
)
"""The exceptions. Each quotes a step from the changelog's first section, and applies it to a page's programs.

For example: ``UpgradeStep("Call it on `client.admin`", "locks", "client.held_locks(", "client.admin.held_locks(")``.
"""

OUTLINES = {"services": "def take(cart: Cart, session: SessionDep): ..."}
"""A line of each block that only outlines a program, keyed by page."""

PAGES: dict[str, Callable[[Project], None]] = {
    "README": participants.follow_readme,
    "changing-steps": steps.follow_changing_steps,
    "concepts": participants.follow_concepts,
    "custom-participant": participants.follow_custom_participant,
    "databases": databases.follow_databases,
    "django": django_sites.follow_django,
    "exactly-once": databases.follow_exactly_once,
    "fastapi": web.follow_fastapi,
    "flash-sale": django_sites.follow_flash_sale,
    "flask": web.follow_flask,
    "frameworks": databases.follow_frameworks,
    "grpc": web.follow_grpc,
    "locks": databases.follow_locks,
    "models": participants.follow_models,
    "mongodb": participants.follow_mongodb,
    "outbox": databases.follow_outbox,
    "participants": participants.follow_participants,
    "payments": django_sites.follow_payments,
    "quickstart": databases.follow_quickstart,
    "redis": participants.follow_redis,
    "saga": participants.follow_saga,
    "services": django_sites.follow_services,
    "snapshots": databases.follow_snapshots,
    "sqlalchemy": databases.follow_sqlalchemy,
    "steps": steps.follow_steps,
    "stripe": steps.follow_stripe,
    "test-your-program": steps.follow_test_your_program,
    "tutorial": django_sites.follow_tutorial,
}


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
    with Project(manual, page, tmp_path, request) as project:
        PAGES[page](project)
        if page in OUTLINES:
            project.block(OUTLINES[page])
    assert [each for each in manual.list_programs(page) if each not in project.used] == []


def test_every_page_with_a_program_is_followed(manual: Manual) -> None:
    assert manual.list_pages_with_programs() == sorted(PAGES)


def test_changelog_has_the_step_of_every_exception() -> None:
    newest_section = (ROOT / "docs" / "CHANGELOG.md").read_text(encoding="utf-8").split("\n## ")[1]
    assert [step for step in UPGRADE_STEPS if not step.text or step.text not in newest_section] == []
