"""Small helpers that the other packages share. They are private, and can change in any release."""
