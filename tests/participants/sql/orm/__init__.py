"""Participants that use Django's models or SQLAlchemy's sessions.

Django's settings belong to the whole process. test_adapters.py therefore runs cases.py in a new process for each ORM
and database, which services.py reads from the environment.
"""
