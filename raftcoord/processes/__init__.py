"""Starts, stops and supervises raftcoord's processes on this machine."""
