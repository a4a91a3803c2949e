"""Serves the files of the dashboard.

The page can load files only from this node, and cannot be embedded in another page.
"""

from functools import partial
from pathlib import Path
from typing import Final

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from raftcoord.node.http.guard import check_host

_STATIC_DIR: Final = Path(__file__).with_name("page")
_INDEX_FILE: Final = "dashboard.html"
_MEDIA_TYPES: Final = {".html": "text/html", ".css": "text/css", ".js": "text/javascript"}
_HEADERS: Final = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; frame-ancestors "
        "'none'; base-uri 'none'; form-action 'none'"
    ),
    "Cache-Control": "no-cache",
    "X-Content-Type-Options": "nosniff",
}


def build_routes() -> list[Route]:
    """Return one route for each file. ``/`` is the page itself."""
    names = sorted(path.name for path in _STATIC_DIR.iterdir() if path.suffix in _MEDIA_TYPES)
    return [Route("/" if name == _INDEX_FILE else f"/{name}", partial(_serve_static_file, name)) for name in names]


async def _serve_static_file(name: str, request: Request) -> Response:
    check_host(request)
    path = _STATIC_DIR / name
    return Response(path.read_bytes(), media_type=_MEDIA_TYPES[path.suffix], headers=_HEADERS)
