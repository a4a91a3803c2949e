"""Runs orders through a participant in a web server, while instances, leaders and connections are killed.

fastapi_service.py     a service with asynchronous sessions
flask_service.py       a service with ``db.session`` and ``raftcoord.flask``
service_setup.py       the engine options and the rules for money of both services
gunicorn_settings.py   the hook that starts the Flask service's participant
site.py                the database, the cluster, the instances and the faults
judge.py               the callers, and the rules that must hold at the end
"""
