"""Accounts: a service that asks for a token, and a caller that has one. Needs the `auth` extra."""

import asyncio

import microos.aio
from microos.auth import acting_as, generate_secret

stock = microos.Service("stock")


@stock.rpc(scope="stock:write")
async def take(item: str) -> str:
    identity = microos.current_call().identity
    assert identity is not None
    return f"{identity.name} took a {item}"


async def main() -> None:
    # The secret of the cluster is the same on all nodes. It protects the keys that sign tokens.
    own = microos.Settings.load(secret=generate_secret())
    async with (
        microos.aio.open(stock, settings=own) as a,
        microos.aio.open(seeds=[a.address], settings=own) as b,
    ):
        await b.wait_ready()
        secret = await a.auth.accounts.create("ann", scopes=["stock:write"])
        try:
            await b.call(take, "book")
        except microos.UnauthorizedError as error:
            print("without a token:", error)

        token = await b.auth.issue("ann", secret)  # Any node issues and checks tokens.
        with acting_as(await b.auth.verify(token.access_token)):
            print("with a token:", await b.call(take, "book"))


if __name__ == "__main__":
    asyncio.run(main())
