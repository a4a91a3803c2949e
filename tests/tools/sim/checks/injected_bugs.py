"""Every injected bug that the simulator must find: PySyncObj's defects, and mistakes in raftcoord's protocol.

``PLANTS`` maps each name to a factory for a context manager that injects the bug. The simulator runs whole nodes, so
this module replaces the bugs in tests/consensus that break all traffic or that depend on another bug.
"""

import pickle
from contextlib import suppress
from typing import Any, Final
from unittest import mock

from raftcoord.consensus import group, wire
from raftcoord.consensus.entries import decode_forwarded
from raftcoord.consensus.pysyncobj.patches import PatchedRaft
from raftcoord.consensus.pysyncobj.raft import Peer
from raftcoord.errors import RemoteProtocolError
from tests.consensus import injected_bugs as hazards
from tests.consensus.injected_bugs import Plant, both, replacing
from tests.tools.sim.checks.journal_bugs import JOURNALING
from tests.tools.sim.checks.missed_bugs import OVERSIGHTS
from tests.tools.sim.checks.protocol_bugs import MUTATIONS
from tests.tools.sim.checks.resolver_bugs import RESOLVING

# -- H8: pickle -------------------------------------------------------------------------------------------------------


def _unpickled(entry: bytes, *bounds: Any) -> Any:
    """Unpickle incoming data without validation, as PySyncObj does."""
    with suppress(Exception):  # most entries are not pickles
        pickle.loads(entry)
    return decode_forwarded(entry, *bounds)


h8_pickle_on_the_wire = both(hazards.h8_pickle_in_the_engine, replacing((group, "decode_forwarded", _unpickled)))

# -- H9: what cannot be applied ---------------------------------------------------------------------------------------


def _lenient(entry: bytes, *bounds: Any) -> Any:
    try:
        return decode_forwarded(entry, *bounds)
    except RemoteProtocolError:
        return ()


h9_whatever_a_peer_proposes = replacing((group, "decode_forwarded", _lenient))

# -- H15: administrative commands -------------------------------------------------------------------------------------

_decode = wire.decode
_receive = PatchedRaft.receive


def _decode_leniently(row: Any) -> Any:
    administrative = isinstance(row, list) and row and isinstance(row[0], str)
    return {"type": row[0], "term": 0, "args": row[1:]} if administrative else _decode(row)


def _receive_and_obey(self: Any, sender: int, message: Any, now: float) -> None:
    commands = self._outbox._onUtilityMessageCallbacks
    if message["type"] in commands:
        commands[message["type"]](message["args"], lambda *_: None)
    else:
        _receive(self, sender, message, now)


h15_admin_messages_pass = replacing((wire, "decode", _decode_leniently))
h15_admin_commands_are_wired = both(
    hazards.h15_admin_commands_are_wired,
    h15_admin_messages_pass,
    replacing((PatchedRaft, "receive", _receive_and_obey)),
    lambda: mock.patch.object(Peer, "address", "", create=True),  # PySyncObj compares it when a node is removed
)

# -- all --------------------------------------------------------------------------------------------------------------


def _of(module: dict[str, Any]) -> dict[str, Plant]:
    return {name: made for name, made in module.items() if name[:1] == "h" and name[1:2].isdigit()}


_HAZARDS: Final = {**_of(vars(hazards)), **_of(globals())}
for unreached in (
    "h8_pickle_in_the_engine",  # part of h8_pickle_on_the_wire; unreachable by itself
    # no log of a simulation has a command of a newer release: test_hazards.py has one
    "h9_an_unknown_command_is_skipped",
):
    del _HAZARDS[unreached]

PLANTS: Final[dict[str, Plant]] = {
    **{
        name.replace("_", " ").replace("h", "H", 1): _HAZARDS[name]
        for name in sorted(_HAZARDS, key=lambda name: (int(name[1:].split("_")[0]), name))
    },
    **MUTATIONS,
    **JOURNALING,
    **OVERSIGHTS,
    **RESOLVING,
}

NODES: Final = {
    "H10 every vote counts": 5,  # with three nodes, any one extra vote is a majority
    # more than one: what others hold was synced here before they were sent it
    "the leader counts what it has not synced": 1,
}
"""The cluster size that each bug needs, if not 3."""

FAULTS: Final = {
    "a copy replaces an acknowledged tail": ("late-copy",),
    "damage is taken for a torn end": ("flip-bit",),
    "learners count for a majority": ("node-remove", "lagging-voter"),
}
"""The kinds of fault that expose the rarest bugs. Among all kinds, their search takes hundreds of seeds."""
