"""The former home of AttributeDict. Applications may have pickled a restored result under this name."""

from raftcoord.values.subclasses import AttributeDict as AttributeDict
