"""A web application whose users log in with OAuth 2, using accounts stored in the cluster.

    pip install '.[auth,http]' authlib fastapi httpx itsdangerous
    python examples/login.py

Open http://localhost:8000 and log in as `ann` with the password `correct horse`. The application
receives Ann's access token and attaches it to its calls, so the service can identify her.

Authlib runs the login flow as it would with any other OAuth 2 server; here, the server is the node.
"""

from __future__ import annotations

import argparse
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from secrets import token_hex

import uvicorn
from authlib.integrations.starlette_client import OAuth
from fastapi import FastAPI, Request, Response
from starlette.middleware.sessions import SessionMiddleware

import microos.aio
from microos.auth import acting_as, generate_secret
from microos.http import create_app

stock = microos.Service("stock")


@stock.rpc(scope="stock:write")
async def take(item: str) -> str:
    """Take an item. Callers need a token with the scope `stock:write`."""
    identity = microos.current_call().identity
    assert identity is not None
    return f"{identity.name} took a {item}"


def create(url: str) -> FastAPI:
    """Return the application, given its public URL."""
    secret, callback = token_hex(), f"{url}/callback"

    @asynccontextmanager
    async def lifespan(app: FastAPI) -> AsyncIterator[None]:
        settings = microos.Settings.load(secret=generate_secret())
        async with microos.aio.open(stock, settings=settings) as node:
            scopes = ["stock:write"]
            await node.auth.accounts.create("ann", secret="correct horse", scopes=scopes, user=True)
            await node.auth.accounts.create(
                "shop", secret=secret, login_scopes=scopes, redirects=[callback]
            )
            yield

    app = FastAPI(lifespan=lifespan)
    app.add_middleware(SessionMiddleware, secret_key=token_hex())
    app.mount("/microos", create_app())
    login = OAuth().register(
        "shop",
        client_id="shop",
        client_secret=secret,
        server_metadata_url=f"{url}/microos/.well-known/openid-configuration",
        client_kwargs={"scope": "stock:write", "code_challenge_method": "S256"},
    )

    @app.get("/")
    async def start_login(request: Request) -> Response:
        redirect: Response = await login.authorize_redirect(request, callback)
        return redirect

    @app.get("/callback")
    async def finish_login(request: Request) -> str:
        token = await login.authorize_access_token(request)
        node = microos.current_node()
        with acting_as(await node.auth.verify(token["access_token"])):
            return await node.call(take, "book")

    return app


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Let users log in with their cluster accounts.")
    parser.add_argument("--port", type=int, default=8000)
    port = parser.parse_args().port
    uvicorn.run(create(f"http://localhost:{port}"), port=port)
