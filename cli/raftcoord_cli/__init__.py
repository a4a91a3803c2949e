"""The command line. Most commands are a few lines over functions of raftcoord."""
