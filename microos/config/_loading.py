"""Loads a node's config files and URL before it starts, and follows their changes.

A source that has values keeps them, whatever happens to it later. One that has none yet, and can't
be read, gets the last good ones of the process that this one replaces or works for
(`_last_good.py`). If there are none either, this is a first start:

| The source is | Then |
|---|---|
| a file that doesn't exist | It is empty for now, as an optional file may be. |
| a URL that doesn't deliver | The node starts, but runs none of the application until it does. |
| unusable in any other way | The node doesn't start, because only a person can correct that. |

`microos doctor` reports every source that is failing.
"""

import os
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial

import trio

from microos._base import limits
from microos._base.addresses.urls import redact_url
from microos._base.process.platform import working_directory
from microos._base.telemetry.log_record import log_event, safe_excerpt
from microos._base.timing.backoff import Backoff
from microos._kernel.execution.handle import run_inline
from microos._kernel.kernel import Kernel
from microos.config._last_good import LastGoodCopy
from microos.config._layers import LocalSource, SourceReader
from microos.config._sources import TIMEOUT, Documents, FileReader, UrlReader, describe_error, read
from microos.config._unsettled import describe_unsettled
from microos.errors import SettingsError

FILE_INTERVAL = 0.5
"""Seconds between polls of a config file."""

RETRY_BACKOFF = Backoff(0.25, 5.0)
"""The delay between attempts, until this process has read a source for the first time."""

SHORT_TIMEOUT = 2.0
"""Seconds for which a source may delay the start of a node that can do without it."""


@dataclass(eq=False)
class _Source:
    layer: LocalSource
    location: str
    """The absolute path, or the URL without its secrets."""
    reader: SourceReader
    interval: float
    copy: LastGoodCopy
    limiter: trio.CapacityLimiter = field(default_factory=partial(trio.CapacityLimiter, 1))
    has_values: bool = False
    """Whether the layer's documents are the ones to run with, even if there are none."""
    was_read: bool = False
    """Whether this process has ever read the source itself."""
    warnings: list[str] = field(default_factory=list)
    """What is doubtful about the documents, although they could be parsed."""
    copy_error: str = ""


class ConfigSources:
    """The layers below the cluster's documents: one for each file, and one for the URL.

    Args:
        notify: Receives the names of the documents that have changed.
    """

    def __init__(self, kernel: Kernel, notify: Callable[[Iterable[str]], None]) -> None:
        self._kernel = kernel
        self._runtime = kernel.runtime
        self._notify = notify
        self._is_required = False
        self.missing = "reading its config sources"
        """What the node is waiting for, or empty once every source has values. Threads: any."""

        settings = kernel.settings.config
        copy_of = partial(LastGoodCopy, kernel.runtime, kernel.keyring)
        self._sources: list[_Source] = []
        for name in settings.files:
            path = os.path.join(working_directory(), name)  # The application may change that.
            layer = LocalSource("file", name)
            self._sources.append(
                _Source(layer, path, FileReader(path), FILE_INTERVAL, copy_of(path))
            )
        if url := settings.url:
            layer = LocalSource("url", redact_url(url))
            self._sources.append(
                _Source(layer, layer.name, UrlReader(url), settings.url_interval, copy_of(url))
            )
        self.layers = [source.layer for source in self._sources]
        """In ascending order of precedence."""

    async def load(self, *, is_required: bool) -> None:
        """Read every source once, and have them polled when the node starts.

        Args:
            is_required: Whether the node may run the application's code. Otherwise, it only shows
                the config to operators, and no source keeps it from starting or being ready.

        Raises:
            SettingsError: If this is a first start, and a source is unusable.
        """
        self._is_required = is_required
        errors = []
        for source in self._sources:
            inherited = await self._runtime.work(source.copy.load)
            timeout = TIMEOUT if is_required and inherited is None else SHORT_TIMEOUT
            error = await self._refresh(source, timeout, inherited)
            is_url = source.layer.layer == "url"
            if not source.has_values and (not is_url or isinstance(error, ValueError)):
                errors.append(
                    f"config.{'url' if is_url else 'files'}: can't use {source.location}: "
                    f"{source.layer.error}; correct it, or remove it from the setting"
                )
            self._kernel.tasks.on_start(partial(self._poll, source))
        if errors and is_required:
            raise SettingsError(errors)

    def leave_behind(self) -> None:
        """Offer the last good values to the node that replaces this one in this process."""
        for source in self._sources:
            if source.has_values:
                source.copy.leave_behind(source.layer)

    def forget_predecessor(self) -> None:
        """Withdraw what a failed node has offered to this one, which has opened."""
        for source in self._sources:
            source.copy.forget_predecessor()

    def problems(self) -> list[tuple[str, str]]:
        """Return the location and a description of each problem, for `microos doctor`."""
        found = []
        for source in self._sources:
            if error := source.layer.error:
                if not source.has_values:
                    effect = "the config is unavailable until it can be read"
                elif source.layer.documents:
                    effect = "its last good values stay in use"
                else:
                    effect = "it provides no values"
                found.append((source.location, f"{error} ({effect})"))
            if source.copy_error:
                problem = f"its values can't be kept for new workers: {source.copy_error}"
                found.append((source.location, problem))
            found += [(source.location, warning) for warning in source.warnings]
        return [(where, safe_excerpt(what, limits.HANDLER_ERROR_LENGTH)) for where, what in found]

    async def _poll(self, source: _Source) -> None:
        retries = 0
        while True:
            delay = source.interval
            if not source.was_read:
                delay = min(delay, RETRY_BACKOFF.delay(retries))
                retries += 1
            await self._runtime.clock.sleep(delay)
            # Another worker may have reached the URL since we last looked.
            inherited = None if source.has_values else await self._runtime.work(source.copy.load)
            await self._refresh(source, TIMEOUT, inherited)

    async def _refresh(
        self, source: _Source, timeout: float, inherited: Documents | None
    ) -> Exception | None:
        """Read a source, or else fall back on `inherited`, and return the error if there is one."""
        failure = None
        is_new = False
        try:
            documents = await self._read(source, timeout)
        except Exception as error:  # One failing source must not stop the node, or the others.
            failure = error.with_traceback(None)
            is_missing_file = source.layer.layer == "file" and isinstance(error, FileNotFoundError)
            if not source.has_values and (inherited is not None or is_missing_file):
                source.layer.documents = inherited or {}
                self._accept(source, source.layer.documents)
            self._set_error(source, describe_error(error))
        else:
            self._set_error(source, "")
            changed = source.layer.replace(documents, self._runtime.clock.now())
            is_new = bool(changed) or not source.was_read
            source.was_read = True
            if is_new:
                self._accept(source, changed)

        if source.has_values and self._runtime.kept_config is not None:
            await self._keep(source, is_new=is_new)
        self._report_missing()
        return failure

    async def _read(self, source: _Source, timeout: float) -> Documents:
        if self._runtime.work is run_inline:
            return source.reader.read()  # Simulated time would run out while a thread is reading.
        return await read(source.reader, source.limiter, timeout)

    def _accept(self, source: _Source, changed: Iterable[str]) -> None:
        """Take note that the layer has new documents."""
        source.has_values = True
        source.warnings = describe_unsettled(source.layer.documents)
        self._notify(changed)

    async def _keep(self, source: _Source, *, is_new: bool) -> None:
        save = partial(source.copy.save, source.layer.documents, is_new=is_new)
        try:
            await self._runtime.work(save)
            source.copy_error = ""
        except OSError as error:
            source.copy_error = describe_error(error)

    def _set_error(self, source: _Source, reason: str) -> None:
        layer = source.layer
        observe = self._runtime.observe
        if reason and reason != layer.error:
            log_event(observe, "warning", "config.source_failed", source=layer.name, reason=reason)
        elif layer.error and not reason:
            log_event(observe, "info", "config.source_recovered", source=layer.name)
        layer.error = reason

    def _report_missing(self) -> None:
        self.missing = "; ".join(
            f"waiting for the config source {each.location} ({each.layer.error or 'not read yet'})"
            for each in self._sources
            if not each.has_values
        )
        if self._is_required:
            self._kernel.readiness.report_sources(self.missing)
