"""Checks the servers that are not in cluster.yaml: a participant's store, and a relay's broker.

The checks are read-only, and need no running participant or relay. They block, so run them in a thread. ``subject`` is
the label of the rows.
"""

from contextlib import closing
from pathlib import Path

from raftcoord.admin.doctor.findings import REACHABLE, Row, Severity
from raftcoord.admin.doctor.participant_reader import ParticipantSource, open_store
from raftcoord.admin.doctor.stores.interface import Unreachable
from raftcoord.errors import ConfigError, RaftcoordError
from raftcoord.outbox.adapters import broker_for, is_webhook
from raftcoord.outbox.interface import NotDelivered


def check_participant(source: ParticipantSource, subject: str) -> list[Row]:
    """Check a participant's store. Its risks are warnings, because the participant's class may accept them."""
    if isinstance(source, Path):
        return [Row(subject, "set-up", Severity.NOTE, "not checked, because a file has no server settings")]
    try:
        with closing(open_store(source)) as store:
            risks = store.find_risks()
    except RaftcoordError as error:
        return [Row(subject, REACHABLE if isinstance(error, Unreachable) else "url", Severity.ERROR, str(error))]
    if not risks:
        return [Row(subject, "set-up", Severity.OK, f"{store.shown}: no unsafe setting was found")]
    return [Row(subject, "set-up", Severity.WARNING, each.what, each.fix) for each in risks]


def check_target(topic: str, url: str, subject: str) -> list[Row]:
    """Check that a relay would begin to send the messages of ``topic`` to ``url``."""
    if is_webhook(url):
        return [Row(subject, "target", Severity.NOTE, "not checked, because only a message can test a webhook")]
    try:
        with closing(broker_for(url)) as broker:
            broker.check(topic)
    except (ConfigError, NotDelivered) as error:
        return [Row(subject, "target", Severity.ERROR, f"a relay would send nothing: {error}")]
    return [Row(subject, "target", Severity.OK, f"the relay's checks pass; not checked: {broker.unchecked}")]
