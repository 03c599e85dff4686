"""Tunes and probes each of the steady server's processes. The agent imports no application."""

import tests.support.tuning.sitecustomize  # noqa: F401 - this module hides that one
from tests.system.soak import probe

probe.start_with_first_thread()
