"""The resolver, which applies the ledger's decisions to branches that crashed programs left prepared."""
