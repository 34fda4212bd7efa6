"""Admits only the browser that has opened the URL which `kvctl ui` printed.

The console acts with the user's credentials, so it must keep out other local users and other websites:

- The printed URL contains a random token, which the browser exchanges for an HttpOnly, SameSite cookie.
- A browser sends a host's cookies to all of its ports. The cookie is therefore limited to a random path,
  which a server on another port does not know. The path alone grants nothing, but a local user who learns
  it could lure the browser to another port, so links are confidential too.
- The `Host` header must name the loopback interface, which defeats DNS rebinding.
- Other ports count as the same site, so `Origin` and `Sec-Fetch-Site` must name the console itself.
"""

from __future__ import annotations

import re
import secrets

from starlette.datastructures import MutableHeaders
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

COOKIE = "kvctl_console"
HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
        "form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
    ),
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
}
_LOOPBACK = re.compile(r"(127\.0\.0\.1|localhost)(:[0-9]+)?")
"""Any port is allowed, because an SSH tunnel may use another one."""


class Guard:
    """An ASGI application that checks each request and then passes it to the pages below `path`."""

    def __init__(self, pages: ASGIApp) -> None:
        self.token = secrets.token_urlsafe(24)
        self.path = f"/{secrets.token_hex(8)}"
        self._cookie = secrets.token_urlsafe(24)
        self._pages = pages

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                # The path changes at each start, so a cached file is never that of another release.
                is_static = scope["path"].startswith(f"{self.path}/static/") and message["status"] == 200
                caching = {"Cache-Control": "private, max-age=86400" if is_static else "no-store"}
                MutableHeaders(scope=message).update(HEADERS | caching)
            await send(message)

        if scope["type"] == "http":
            respond = self._own_response(Request(scope)) or self._pages
            await respond({**scope, "root_path": self.path}, receive, send_with_headers)

    def _own_response(self, request: Request) -> Response | None:
        """Return a refusal or the response to the printed URL, or None if the request may pass."""
        host = request.headers.get("host", "")
        if not _LOOPBACK.fullmatch(host):
            return PlainTextResponse("The console responds only at 127.0.0.1 and localhost.\n", 403)
        path = request.scope["path"]
        if path == "/" and _equal(request.query_params.get("token", ""), self.token):
            # A redirect would continue a navigation from another site, which gets no SameSite cookie.
            response = PlainTextResponse(
                "Opening the console …\n", headers={"Refresh": f"0; url={self.path}/"}
            )
            response.set_cookie(COOKIE, self._cookie, path=f"{self.path}/", httponly=True, samesite="strict")
            return response
        if not (_equal(request.cookies.get(COOKIE, ""), self._cookie) and path.startswith(f"{self.path}/")):
            return PlainTextResponse(
                "Open the URL that kvctl ui has printed. It changes at each start.\n", 403
            )
        origin = request.headers.get("origin", f"http://{host}" if request.method == "GET" else "")
        site = request.headers.get("sec-fetch-site", "none")
        if origin != f"http://{host}" or site not in ("same-origin", "none"):
            return PlainTextResponse("The console refuses requests that another website has made.\n", 403)
        return None


def _equal(given: str, secret: str) -> bool:
    return secrets.compare_digest(given.encode(errors="replace"), secret.encode())
