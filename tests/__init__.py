"""The tests of raftcoord. docs/internals/testing.md describes their layout."""
