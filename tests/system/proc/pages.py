"""Runs the code blocks in documentation pages, from top to bottom.

    python -m tests.system.proc.pages docs/packages/kv.md docs/packages/sync.md

A block that calls `asyncio.run` is a standalone script. Other Python blocks run as they would in
`python -m asyncio`, with one namespace per page. In that namespace, `node` serves every service
that the page has declared so far, and the page's shell commands connect to it. A `text` block is
the expected output of the preceding block, with `...` as a wildcard.

That node only has a data directory if the page tells its reader to export `MICROOS_DATA_DIR`. No
test runner is involved, so a page that stores tasks, events or config without one fails.

Pages that install the same packages share this process, because starting one per page would take
longer than the code itself.
"""

import ast
import asyncio
import inspect
import os
import re
import shlex
import subprocess
import sys
import time
from contextlib import ExitStack, redirect_stdout
from doctest import ELLIPSIS, OutputChecker
from functools import partial
from io import StringIO
from itertools import pairwise
from pathlib import Path
from types import ModuleType

import microos.aio
from microos.errors import UnavailableError
from microos.settings._presets import PRESETS
from tests.support.processes import TIMEOUT, eventually, free_port

BLOCK = re.compile(r"^```(\w+)\n(.*?)^```", re.DOTALL | re.MULTILINE)
COMMAND = re.compile(
    r'(?:(?:export )?(?P<variable>\w+)="\$\()?'
    r"microos (?!lock |leader )(?P<arguments>.*?)"  # These two need their own process.
    r'(?:\)")?\s*(?:#.*)?'
)
"""A `microos` command, whose output may be assigned to an environment variable."""

DATA_DIR = re.compile(r"export MICROOS_DATA_DIR=([\w-]+)")

TIME = re.compile(r"\d\d:\d\d:\d\d\.\d+")
LOG = Path("log")
"""The file that this process's stderr is redirected to."""

SETTINGS = {
    "MICROOS_BIND": "127.0.0.1:0",
    "MICROOS_TIMEOUT": str(TIMEOUT),
}

HTTP_PORT = "7980"
PASSWORD = "correct horse\n"


class Page:
    """Runs the code of one page. No other node may be open in the process."""

    def __init__(self, text: str, loop: asyncio.Runner, stack: ExitStack) -> None:
        self._blocks = [*BLOCK.findall(text), ("", "")]
        self._data_dir = DATA_DIR.search(text)
        self._loop = loop
        self._stack = stack
        self._node = ExitStack()
        stack.callback(self._node.close)
        self._services: list[microos.Service] = []
        module = sys.modules["page"] = ModuleType("page")
        self._names = module.__dict__

    def run(self) -> None:
        """Run all blocks.

        Raises:
            AssertionError: If a block's output doesn't match the page.
        """
        for (language, code), (following, expected) in pairwise(self._blocks):
            output, logged = StringIO(), LOG.stat().st_size
            with redirect_stdout(output):
                if language == "python":
                    self._run_python(code)
                if language == "sh":
                    for line in code.replace("\\\n", "").splitlines():
                        self._run_command(line)
            if following == "text":
                is_printed = partial(matches, expected, output, logged)
                # Poll, because a background thread writes the log.
                eventually(is_printed, f"{code}prints\n{expected}and not\n{output.getvalue()}")

    def _run_python(self, code: str) -> None:
        is_script = "asyncio.run(" in code
        if not is_script:
            self._open_node()
        flags = 0 if is_script else ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
        compiled = compile(code, "page", "exec", flags, dont_inherit=True)

        async def run() -> None:
            result = eval(compiled, self._names)
            if inspect.iscoroutine(result):
                await result

        if is_script:
            exec(compiled, self._names)
        else:
            self._loop.run(asyncio.wait_for(run(), TIMEOUT))

    def _open_node(self) -> None:
        """Open a node with the declared services, unless one is already open."""
        services = [each for each in self._names.values() if isinstance(each, microos.Service)]
        if "node" in self._names and services == self._services:
            return
        self._node.close()
        if self._data_dir is not None:
            os.environ["MICROOS_DATA_DIR"] = self._data_dir[1]
        block = microos.aio.open(*services)
        node = self._loop.run(block.__aenter__())
        self._node.callback(lambda: self._loop.run(block.__aexit__(None, None, None)))
        self._loop.run(node.wait_ready(TIMEOUT))
        self._names["node"], self._services = node, services
        self._address = node.address

    def _run_command(self, line: str) -> None:
        """Run a shell command, retrying while the cluster isn't ready for it."""
        if line.startswith("pip ") or DATA_DIR.fullmatch(line):
            return
        operation = COMMAND.fullmatch(line)
        end = time.monotonic() + TIMEOUT
        if "microos keygen" not in line:
            self._open_node()
        if operation is not None:
            while isinstance(error := self._invoke(*operation.groups()), UnavailableError):
                assert time.monotonic() < end, (line, error)
            assert error is None, (line, error)
        elif line.endswith("&"):
            joining = {**os.environ, "MICROOS_SEEDS": self._address}
            joining.pop("MICROOS_DATA_DIR", None)  # Our node is using it.
            command = ["bash", "-c", f"exec {line.removesuffix('&')} >&2"]
            process = subprocess.Popen(command, env=joining)
            self._stack.callback(process.wait)
            self._stack.callback(process.kill)
        else:
            while (ended := run_shell(line)).returncode != 0:
                assert time.monotonic() < end, ended
            sys.stdout.write(ended.stdout)

    def _invoke(self, variable: str | None, arguments: str) -> BaseException | None:
        """Run a `microos` command in this process, and return its error, if any."""
        # Only the pages that have such commands install the `cli` extra.
        from click.testing import CliRunner

        from microos._cli.commands import cli

        async def invoke() -> BaseException | None:
            # Keep the event loop running for the node's handlers.
            ended = await asyncio.to_thread(
                CliRunner().invoke, cli, shlex.split(arguments), input=PASSWORD
            )
            if variable is not None:
                os.environ[variable] = ended.stdout.strip()
            sys.stdout.write(ended.output)
            return ended.exception

        return self._loop.run(invoke())


def matches(expected: str, output: StringIO, logged: int) -> bool:
    """Return whether `expected` matches the output or appears in the log after byte `logged`."""
    texts = (expected, output.getvalue(), LOG.read_bytes()[logged:].decode())
    wanted, printed, log = (TIME.sub("TIME", text) for text in texts)
    check = partial(OutputChecker().check_output, optionflags=ELLIPSIS)
    # On a busy machine, the node may log additional lines.
    return check(wanted, printed) or check(f"...{wanted}...", log)


def run_shell(line: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["bash", "-c", line], capture_output=True, text=True, check=False)


def main() -> None:
    with LOG.open("w") as log:
        os.dup2(log.fileno(), 2)
    # Most pages use a single node, so there is nothing to batch.
    PRESETS["local"]["ring"]["batch_window"] = 0.01
    environment = {**os.environ, **SETTINGS, "PASSWORD": PASSWORD.strip()}
    port = str(free_port())
    for name in sys.argv[1:]:
        print(name, flush=True)
        os.environ.clear()
        os.environ.update(environment)
        with asyncio.Runner() as loop, ExitStack() as stack:
            text = Path(name).read_text(encoding="utf-8").replace(HTTP_PORT, port)
            Page(text, loop, stack).run()


if __name__ == "__main__":
    main()
