"""A project made by ``startproject``, with the guide's admin page and the tests of admin_suite.py."""

import shutil
from pathlib import Path

from tests.django.example import Example
from tests.support.pages import block

SETTINGS = """
files = {"default": DATABASES["default"]}
from mysite.settings import *
INSTALLED_APPS = ["raftcoord.django", "shop", *INSTALLED_APPS]
DATABASES = files
DATABASES["default"]["ATOMIC_REQUESTS"] = True
RAFTCOORD = {"URL": "none", "WORKER": False}
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
"""


def make_project(directory: Path, **settings: object) -> Example:
    shop = Example(directory, **settings)
    (shop.path / "manage.py").rename(manage := directory / "manage.py")
    shop.run("-m", "django", "startproject", "mysite", ".")
    manage.replace(shop.path / "manage.py")
    shop.append("settings", SETTINGS)
    shop.append("admin", block("python shop/admin.py"))
    shutil.copy(Path(__file__).with_name("admin_suite.py"), shop.path)
    return shop


def run_in_browser(directory: Path) -> bytes:
    """Run the browser's test, and return its screenshot."""
    shop = make_project(directory)
    shop.run("manage.py", "test", "admin_suite.InBrowser")
    return (shop.path / "jobs.png").read_bytes()
