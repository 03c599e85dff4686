"""Cuts the power of a simulated disk after a number of operations."""


class PowerLoss(Exception):
    """Kills a process in the middle of a disk operation."""


class PowerLossAfter:
    """Raises `PowerLoss` after the given number of disk operations."""

    def __init__(self, remaining: int) -> None:
        self.remaining = remaining

    async def __call__(self, operation: str, name: str) -> None:
        if operation in ("read", "names"):
            return
        self.remaining -= 1
        if self.remaining < 0:
            raise PowerLoss
