"""The HTTP port of a node: health, metrics, and the operations as JSON. It needs the extra ``http``."""
