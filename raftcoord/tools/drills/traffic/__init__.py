"""The drill ``databases-services``, which counts the orders that fail during everyday events.

It runs the Django services behind nginx, and sends them orders at a fixed rate. The deployment, the customers, the
events and the audit belong here.
"""
