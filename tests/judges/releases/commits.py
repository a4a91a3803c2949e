"""The commit from which a rolling upgrade must work, and whose manual's programs must run."""

PREVIOUS_RELEASE = "3ffc3191"
