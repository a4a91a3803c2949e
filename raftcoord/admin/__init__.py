"""Tasks of operators: backups and recovery, and the checks of ``raftcoord doctor``."""
