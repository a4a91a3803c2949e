"""The dashboard of a cluster that runs as processes."""
