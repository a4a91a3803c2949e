"""The raftcoord command line. Most commands are thin wrappers around library functions."""
