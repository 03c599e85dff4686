"""Like `app.py`, but its commands are those of the example shop's customers."""

import asyncio

from tests.support.scenarios.checkout import Customers
from tests.system.network.app import main

if __name__ == "__main__":
    asyncio.run(main(lambda node, stack: Customers(node)))
