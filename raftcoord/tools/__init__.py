"""Tools that test, benchmark and demonstrate raftcoord. Within the product, only the command line imports them."""
