"""Two SQLite files. If PGHOST is set: the databases "orders" and "stock" of that PostgreSQL server."""

import os
from pathlib import Path

BASE_DIR = Path(__file__).parent.parent


def database(name):
    if "PGHOST" in os.environ:
        return {"ENGINE": "django.db.backends.postgresql", "NAME": name, "CONN_MAX_AGE": 60, "CONN_HEALTH_CHECKS": True}
    test = {"NAME": BASE_DIR / f"test-{name}.db"}
    return {"ENGINE": "django.db.backends.sqlite3", "NAME": BASE_DIR / f"{name}.db", "TEST": test}


DATABASES = {"default": database("orders"), "stock": database("stock")}
INSTALLED_APPS = ["raftcoord.django", "shop"]
ROOT_URLCONF = "shop.urls"
ALLOWED_HOSTS = os.environ.get("SHOP_HOSTS", "127.0.0.1,localhost").split(",")
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
SECRET_KEY = os.environ.get("SHOP_SECRET_KEY", "only for this example")
USE_TZ = True
