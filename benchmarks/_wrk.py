"""Generates HTTP load with wrk, and fails unless every response is a success."""

import re
import subprocess
from pathlib import Path

from _harness import Round

MILLISECONDS = {"us": 0.001, "ms": 1.0, "s": 1000.0}


class Wrk:
    """A side that is an HTTP server.

    Args:
        script: A Lua script that builds the requests. By default, they are GET requests.
    """

    def __init__(self, name: str, url: str, script: Path | None = None) -> None:
        self.name = name
        self.responses = 0
        """The number of responses in the latest round."""
        self._target = [url] if script is None else ["--script", str(script), url]

    def round(self, in_flight: int, seconds: float) -> Round:
        duration = f"-d{max(1, round(seconds))}s"  # wrk accepts only whole seconds.
        command = ["wrk", "-t1", f"-c{in_flight}", duration, "--timeout", "10s", "--latency"]
        output = subprocess.check_output([*command, *self._target], text=True)
        [responses] = re.findall(r"(\d+) requests in", output)
        self.responses = int(responses)
        if not self.responses or "Non-2xx" in output or "Socket errors" in output:
            raise RuntimeError(f"requests to {self.name} failed:\n{output}")
        [rate] = re.findall(r"Requests/sec: +(\S+)", output)
        percentiles = re.findall(r"^ +(?:50|99)% +([\d.]+)(\w+)", output, re.MULTILINE)
        return Round(float(rate), *(float(n) * MILLISECONDS[unit] for n, unit in percentiles))
