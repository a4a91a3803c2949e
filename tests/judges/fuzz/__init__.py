"""Fuzz tests: any bytes, message or file is either accepted or rejected with the designated error.

The suite runs few examples, always the same. RAFTCOORD_FUZZ=nightly (scripts/nightly) runs many, at random:
see effort.py.
"""
