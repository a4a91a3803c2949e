"""Tools that test, measure and demonstrate raftcoord. Of the product, only the command line imports them."""
