"""The tests of raftcoord. docs/testing.md describes their layout."""
