"""Hypothesis strategies for the bytes that a client sends to a node."""

from typing import Any

from hypothesis import strategies as st

from raftcoord import limits
from raftcoord._internal.releases import RELEASE, RELEASE_KEY
from raftcoord.types import TxId
from tests.judges.fuzz.shapes import DIGESTS, altered, as_request, damaged, ints, packed, texts, values
from tests.node.world import NOW_MS

TXIDS = [
    bytes(TxId.new(NOW_MS + step, bytes(10))) for step in (-1000, 0, 1, 2, limits.ClockBounds.future_ms_max, 86_400_000)
]

txids = st.sampled_from(TXIDS[:4]) | st.sampled_from(TXIDS)
branch_names = st.sampled_from(["bank-a", "bank-b", "bank-c", "nobody"])
branches = st.lists(branch_names, unique=True, max_size=3)
timeouts = st.sampled_from([1, 2, 50, 5000, limits.TIMEOUT_MS_MAX])
payloads = st.dictionaries(branch_names, values, min_size=1, max_size=3)
digests = st.sampled_from([digest.hex() for digest in DIGESTS])
key_times = st.sampled_from([0, NOW_MS - 1000, NOW_MS, NOW_MS + 86_400_000])
txid_lists = st.lists(txids, min_size=1, max_size=3)
waits = st.sampled_from(["decided", "completed"])
listings = st.fixed_dictionaries(
    {},
    optional={
        "state": st.sampled_from([None, "committed", "aborted", "open", "undecided"]),
        "limit": st.integers(1, 1000),
        "before": txids,
    },
)


def _asked(method: str, *params: st.SearchStrategy[Any]) -> st.SearchStrategy[tuple[str, list[Any]]]:
    return st.tuples(st.just(method), st.tuples(*params).map(list))


good_requests = st.one_of(
    _asked("decide", txids, st.sampled_from([0, 1]), branches, texts, timeouts),
    _asked("submit", txids, payloads, timeouts, waits),
    _asked("submit", txids, payloads, timeouts, st.just("decided")),
    _asked("status", txids),
    _asked("resolve", txids, timeouts),
    _asked("complete", txids, st.none() | branches),
    _asked("node"),
    _asked("txns", listings),
    _asked("show", txids),
    _asked("trace", txids),
    _asked("submit", txids, payloads, timeouts, waits, *map(st.just, ("", [], "a program", 0, 0, True))),
    _asked("saga", txids, payloads, timeouts, waits, st.just(""), st.booleans()),
    _asked(
        "decide", txids, st.just(1), branches, st.just(""), timeouts, *map(st.just, (None, None, None, "")), payloads
    ),
    _asked("resolve", txids, timeouts, st.just(""), st.just(True)),
    _asked("bind_key", digests, timeouts, st.none() | key_times),
    _asked("find_key", texts),
    _asked("rebind_keys", st.lists(st.tuples(digests, key_times, key_times).map(list), min_size=1, max_size=3)),
    _asked("allow_keys", texts),
    _asked("report_loss", branch_names, txid_lists, txid_lists),
    _asked("latest_commits", branch_names),
    _asked("finish_branch", txids, branch_names, st.sampled_from([0, 1]), st.just("ops"), st.just("checked")),
    _asked("retry_outcomes", branch_names, st.lists(txids, max_size=2)),
    _asked("release_held", branch_names, txids, st.booleans(), st.just("ops"), st.just("checked")),
    _asked("list_prepared", branch_names, st.integers(0, 1), st.none() | txids),
    _asked("read_prepared", branch_names, txid_lists, st.integers(0, 1)),
)
requests = st.one_of(
    good_requests,
    good_requests,
    altered(good_requests.map(list), ints | values).map(as_request),
    st.tuples(good_requests.map(lambda asked: asked[0]) | texts, st.lists(values, max_size=5)),
)


def framed(message: Any) -> bytes:
    body = packed(message)
    return len(body).to_bytes(4, "big") + body


greeting = st.sampled_from([[0, 1, "hello", [1, "client", {"name": "t", RELEASE_KEY: RELEASE}]]])
numbered = st.tuples(st.integers(2, 5), requests)
later = st.one_of(
    numbered.map(lambda pair: [0, pair[0], *pair[1]]),
    st.tuples(st.just(1), st.integers(0, 3), st.none(), values).map(list),
    st.tuples(st.just(2), texts, st.lists(values, max_size=2)).map(list),
)
conversation = st.tuples(greeting | altered(greeting, ints | values) | later, st.lists(later, max_size=4)).map(
    lambda parts: b"".join(map(framed, [parts[0], *parts[1]]))
)
streams = conversation | conversation | damaged(conversation, 2) | st.binary(max_size=40)
