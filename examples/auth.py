"""Authentication: calling a protected endpoint with a token.

pip install '.[auth]'
python examples/auth.py
"""

import asyncio
from tempfile import TemporaryDirectory

import microos.aio
from microos.auth import acting_as, generate_secret

stock = microos.Service("stock")


@stock.rpc(scope="stock:write")
async def take(item: str) -> str:
    identity = microos.current_call().identity
    assert identity is not None
    return f"{identity.name} took a {item}"


async def main(folder: str) -> None:
    # All nodes share the cluster secret, which encrypts the token signing keys.
    settings = microos.Settings.load(secret=generate_secret())
    with_disk = settings.replace(data_dir=folder)  # Accounts need a data directory.
    async with (
        microos.aio.open(stock, settings=with_disk) as a,
        microos.aio.open(seeds=[a.address], settings=settings) as b,
    ):
        await b.wait_ready()
        secret = await a.auth.accounts.create("ann", scopes=["stock:write"])
        try:
            await b.call(take, "book")
        except microos.UnauthorizedError as error:
            print("without a token:", error)

        token = await b.auth.issue("ann", secret)  # Any node can issue and verify tokens.
        with acting_as(await b.auth.verify(token.access_token)):
            print("with a token:", await b.call(take, "book"))


if __name__ == "__main__":
    with TemporaryDirectory() as folder:
        asyncio.run(main(folder))
