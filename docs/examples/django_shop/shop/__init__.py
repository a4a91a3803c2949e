"""A shop with orders and stock in two databases, a card payment and a confirmation."""
