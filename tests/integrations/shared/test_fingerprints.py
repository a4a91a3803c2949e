"""Which HTTP requests count as equal."""

import io
from typing import Any

import httpx
import pytest

from raftcoord import LocalProtocolError
from raftcoord.integrations.shared.fingerprints import URLENCODED, Upload, hash_body, hash_form, hash_query
from raftcoord.integrations.shared.idempotency import Caller, build_key_options


def hashed(body: str, kind: str = "application/json") -> str:
    return hash_body({"content-type": kind}, body.encode())


def test_json_is_compared_by_its_exact_values() -> None:
    groups = [
        ["10", "10.0", "1e1", " 100E-1"],
        ["9.5", "9.50"],
        ["0", "0.00"],
        ['{"a":"é","b":1}', '{"b": 1, "a": "\\u00e9"}'],
        *([each] for each in ("1", "-1", "true", '"1"', "0.1", "0.10000000000000001", "1e400", "2e400", "{", "{}")),
        *([each] for each in (str(10**40), str(10**40 + 1), "1e" + "9" * 30, "[" * 9999, "[]", "[1,2]", "[2,1]", "")),
        *([each] for each in ('{"a":1,"a":2}', '{"a":2,"a":1}', '{"a":2}', '[["a",2]]', '{"number":[0,"1",0]}')),
    ]
    hashes = [{hashed(each) for each in group} for group in groups]
    assert [len(each) for each in hashes] == [1] * len(set.union(*hashes))
    assert hashed("1") == hashed("1", "Application/JSON; charset=UTF-8") != hashed("1", "application/merge-patch+json")
    assert hashed("1.0", "text/csv") != hashed("1", "text/csv")
    assert hashed('{"a":"x+y"}', URLENCODED) != hashed('{"a":"x y"}', URLENCODED)


def test_query_keeps_order_of_repeated_names() -> None:
    assert hash_query(b"a=x+y&b=2") == hash_query(b"b=2&a=x%20y") == hashed("b=%32&a=x+y", URLENCODED)
    different = b"a=1&a=2 a=2&a=1 a=2 a=2&a=2 a=1%26a=2 a=%2B a=+ a=%ff a=%fe a= a".split()
    assert len(set(map(hash_query, different))) == len(different)


def test_multipart_is_compared_by_fields() -> None:
    def sent(name: str, content: bytes) -> str:
        request = httpx.Request("PUT", "http://shop", data={"a": "é"}, files={"f": (name, content)})
        found = hash_body(request.headers, body := io.BytesIO(request.read()))
        assert body.tell() == 0
        return found

    assert sent("x", b"1") == sent("x", b"1") == hash_form([("f", Upload("x", io.BytesIO(b"1"))), ("a", "é")])
    assert len({sent("x", b"1"), sent("y", b"1"), sent("x", b"1\r\n")}) == 3


def test_host_user_class_and_tenant_change_fingerprint_but_not_scope() -> None:
    def options(host: str = "a.test", **caller: Any) -> Any:
        return build_key_options("k", Caller(host, **caller), "POST", "/", [hash_query(b"a=1"), hashed('{"a":1.5}')])

    first = options(user_id=1)
    assert first == options("A.test:8000", user_id=1)
    for other in options("b.test", user_id=1), options(user_id=1, user_class="Staff"), options(user_id=1, tenant="b"):
        assert (other.scope, other.fingerprint == first.fingerprint) == ("1", False)
    with pytest.raises(LocalProtocolError, match="as the `scope` argument"):
        options(user_class="Partner")
    # The hash is stored, so it must not change.
    assert first.fingerprint.digest == "543bc0b35f0e57ac4f3ed11f74b76d5c4624c8fb1a28eff7d21a66bee913cff4"
