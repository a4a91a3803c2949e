"""Private code that django/, fastapi/ and integrations/ share. It imports no web framework."""
