"""The former name of ``raftcoord.tools.lab``."""
