"""Promise 7: each program gives the same observations with and without raftcoord."""
