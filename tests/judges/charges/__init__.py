"""Counts what one order does to a customer's card, while its processes fail.

An order runs through orders, a payment and shipping. ``shop.py`` starts the processes, ``events.py`` disturbs them, and
``provider.py`` records each call of the payment provider.
"""
