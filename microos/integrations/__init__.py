"""Runs a node inside a web framework or an application server.

Each integration is a module that you import by name, such as `microos.integrations.fastapi`.
"""

from microos._base.python.exports import export_lazily

__all__: list[str] = []

export_lazily(globals())
