"""Damaged database files, and the steps of a snapshot transfer."""

from hypothesis import strategies as st

from tests.judges.fuzz.shapes import altered, ints, values


@st.composite
def spoiled(draw: st.DrawFn, raw: bytes) -> bytes:
    """Generate the file with a few bytes changed, mostly in its non-empty regions."""
    edited = bytearray(raw)
    used = [at for at, byte in enumerate(raw) if byte]
    for _ in range(draw(st.integers(1, 3))):
        at = draw(st.sampled_from(used) | st.integers(0, len(raw) - 1))
        match draw(st.sampled_from(["flip", "flip", "flip", "set", "cut", "drop", "zero"])):
            case "flip" if at < len(edited):
                edited[at] ^= 1 << draw(st.integers(0, 7))
            case "set" if at < len(edited):
                edited[at] = draw(st.integers(0, 255))
            case "cut":
                del edited[at:]
            case "drop":
                del edited[at : at + draw(st.integers(1, 5000))]
            case "zero":
                edited[at : at + 512] = bytes(len(edited[at : at + 512]))
    return bytes(edited)


copy_steps = st.one_of(
    st.tuples(st.just("begin"), st.sampled_from([[1, 2, 1, 6, 0], [3, 9, 2, 3, 7]])),
    st.tuples(st.just("begin"), altered(st.just([1, 2, 1, 6, 0]), ints | values)),
    st.tuples(st.just("chunk"), st.tuples(st.integers(0, 6), st.binary(min_size=1, max_size=3)).map(list)),
    st.tuples(st.just("chunk"), altered(st.just([0, b"abc"]), ints | values)),
    st.tuples(st.just("end"), st.just([])),
    st.tuples(st.just("drop"), st.just([])),
)
whole = [
    (2, ("begin", [1, 2, 1, 6, 0])),
    (2, ("chunk", [0, b"abc"])),
    (2, ("chunk", [3, b"def"])),
    (2, ("end", [])),
]
