"""A web service that counts votes. All of its state is in kvnode, so any number of processes can serve it.

Run it with `uvicorn --factory service:create_app`. README.md explains each part.
"""

import asyncio
import logging
import math
import os
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Annotated

from fastapi import Body, Cookie, Depends, FastAPI, HTTPException, Request, Response
from fastapi.responses import JSONResponse
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.trace import Tracer

import kvclient
from kvcommon.otlp_json import JsonLinesExporter

SESSION_IDLE_S = 1800
VOTES_PER_WINDOW_MAX = 5
WINDOW_S = 60
RANKING_INTERVAL_S = 10.0
CHOICES = ("coffee", "tea", "water")

logger = logging.getLogger(__name__)


async def get_kv(request: Request) -> kvclient.AsyncClient:
    """Return the client that all requests of this process share."""
    return request.app.state.kv


Kv = Annotated[kvclient.AsyncClient, Depends(get_kv)]


async def current_user(kv: Kv, session: Annotated[str, Cookie(max_length=64)] = "") -> str:
    """Return the user of the request's session, and restart the session's idle time."""
    found = await kv.get(f"session/{session}")
    if found is None:
        raise HTTPException(401, "The session is missing or has expired. Log in first.")
    await kv.touch(found.key, SESSION_IDLE_S)
    return found.json()["user"]


User = Annotated[str, Depends(current_user)]


async def limit_rate(kv: Kv, user: User) -> None:
    """Reject the request if the user has reached the limit of the current window."""
    counted = await kv.increment(f"limit/{user}", max=VOTES_PER_WINDOW_MAX, ttl=WINDOW_S)
    if not counted:
        retry_after = str(math.ceil(counted.ttl_remaining))
        raise HTTPException(429, "Too many votes. Try again later.", {"Retry-After": retry_after})


async def require_open_voting(request: Request) -> None:
    """Reject the request while the flag `voting-closed` is on. The mirror answers from memory."""
    flag = request.app.state.flags.get("flag/voting-closed")
    if flag is not None and flag.text == "on":
        raise HTTPException(403, "Voting is closed.")


async def publish_ranking(kv: kvclient.AsyncClient) -> bool:
    """Compute and store the ranking, unless another process is doing so. Return True if it was stored."""
    try:
        async with kv.lock("ranking", wait_timeout=0) as lock:
            votes = {item.key.decode(): int(item.text) async for item in kv.namespace("votes/").range()}
            ranking = sorted(votes.items(), key=lambda entry: -entry[1])
            # The comparison keeps a process that has lost the lock from overwriting a newer ranking.
            return bool(
                await kv.txn().if_(lock.is_owner()).then(kvclient.Put("ranking", json=ranking)).commit()
            )
    except kvclient.LockTimeout:
        return False


async def publish_rankings(kv: kvclient.AsyncClient, tracer: Tracer, interval_s: float) -> None:
    """Run the background job until this task is cancelled."""
    while True:
        await asyncio.sleep(interval_s)
        try:
            with tracer.start_as_current_span("publish ranking"):
                await publish_ranking(kv)
        except kvclient.KvError:
            logger.exception("The ranking was not published. The next run will try again.")


def new_tracer_provider() -> TracerProvider:
    """Return a provider that writes all spans to the file that TRACES_FILE names, if that is set."""
    provider = TracerProvider(resource=Resource.create({"service.name": "votes"}))
    if path := os.environ.get("TRACES_FILE"):
        provider.add_span_processor(BatchSpanProcessor(JsonLinesExporter(Path(path), 64 << 20, kept=4)))
    return provider


def create_app(ranking_interval_s: float = RANKING_INTERVAL_S) -> FastAPI:
    """Create the service. It connects to the cluster that KVCLIENT_URL names."""
    provider = new_tracer_provider()

    @asynccontextmanager
    async def lifespan(app: FastAPI) -> AsyncIterator[None]:
        async with kvclient.connect(tracer_provider=provider) as kv, kv.mirror("flag/") as flags:
            app.state.kv = kv
            app.state.flags = flags
            job = asyncio.create_task(publish_rankings(kv, provider.get_tracer(__name__), ranking_interval_s))
            yield
            job.cancel()
            with suppress(asyncio.CancelledError):
                await job
        provider.shutdown()

    app = FastAPI(lifespan=lifespan, telemetry={"tracer_provider": provider})

    @app.exception_handler(kvclient.KvError)
    async def on_kv_error(request: Request, error: kvclient.KvError) -> Response:
        logger.error("%s %s failed: %s", request.method, request.url.path, error)
        return JSONResponse({"detail": "The store did not complete the request."}, 503)

    @app.post("/login", status_code=204)
    async def log_in(
        kv: Kv, user: Annotated[str, Body(embed=True, pattern=r"^\w{1,32}$")], response: Response
    ) -> None:
        """Start a session. A real service would check a password here, and set `secure` on the cookie."""
        session = secrets.token_urlsafe()
        await kv.put(f"session/{session}", json={"user": user}, ttl=SESSION_IDLE_S)
        response.set_cookie("session", session, httponly=True)

    @app.post("/logout", status_code=204)
    async def log_out(kv: Kv, session: Annotated[str, Cookie(max_length=64)] = "") -> None:
        """End the session in all processes."""
        await kv.delete(f"session/{session}")

    @app.post("/votes/{choice}", dependencies=[Depends(require_open_voting), Depends(limit_rate)])
    async def vote(kv: Kv, choice: str) -> dict[str, int]:
        """Count one vote, and return the total of its choice."""
        if choice not in CHOICES:
            raise HTTPException(404, f"The choices are {', '.join(CHOICES)}.")
        return {choice: (await kv.increment(f"votes/{choice}")).value}

    @app.get("/ranking")
    async def get_ranking(kv: Kv) -> list[tuple[str, int]]:
        """Return the latest ranking of the background job."""
        found = await kv.get("ranking")
        return found.json() if found else []

    return app
