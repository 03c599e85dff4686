"""Imports what the processes of `microos dev` have in common, once, in their fork server.

Imports take most of a process's startup time. The libraries below must be safe to fork, so they
may neither start threads nor, on macOS, load system frameworks.
"""

import gc
from contextlib import suppress
from importlib import import_module

MODULES = """
    microos._cli.dev microos._hosting.open microos.aio microos.blocking
    microos._kernel.consensus.member.group microos._kernel.consensus.feed.streamer
    microos._kernel.execution.asyncio_scheduler microos._kernel.formation.bootstrap
    microos._hosting.workers.siblings microos.monitor._events.platform_events
    microos.auth._auth microos.db._databases microos.event._events microos.event._log.local
    microos.kv._kv microos.ring.core microos.task._tasks microos.task._client.inspector
    microos.integrations.fastapi pydantic.v1 sqlalchemy uvicorn microos._cli.dev_wsgi
"""

gc.disable()
for name in MODULES.split():
    with suppress(Exception):  # A process that needs a missing or broken library will report it.
        import_module(name)
gc.freeze()  # Otherwise, each process's first collection would copy all of these objects.
gc.enable()
