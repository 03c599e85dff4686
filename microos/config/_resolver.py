"""Resolves a config path on one node, across the cluster's documents and the local sources.

The resolver owns the layers (`_layers.py` defines their precedence), stores the overrides, and
notifies a document's watchers whenever the document changes in any layer.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from microos._base import limits
from microos._base.telemetry.log_record import log_event
from microos._base.values.shapes import ANY, Shape
from microos._kernel.execution.watch import Watch, WatchRegistry
from microos._kernel.kernel import Kernel
from microos._kernel.observability.statistics import QueueStatistics
from microos.config._assignments import Environment, Overrides
from microos.config._documents import ClusterDocuments
from microos.config._layers import (
    ConfigSource,
    LocalSource,
)
from microos.config._messages import DocumentChanged
from microos.config._paths import (
    BUILT_IN,
    DEFAULT,
    Namespaces,
    document_name,
    over_default,
    parse_path,
    reject_namespace_prefix,
    spellings,
)
from microos.errors import LimitError, MicroosError, UnavailableError
from microos.raft.composite import StateMachineRestored

if TYPE_CHECKING:
    from microos.config._loading import ConfigSources


class ConfigResolver:
    """All layers of the configuration, as seen by one node.

    Args:
        node_name: The name of this node.
        services: The services of this process. A document named `orders@billing` is merged over
            `orders` on nodes that are named `billing` or run a service with that name.
    """

    def __init__(self, kernel: Kernel, node_name: str, services: Sequence[str]) -> None:
        self._kernel = kernel
        self._access = kernel.access
        self._clock = kernel.runtime.clock

        scopes = dict.fromkeys([*services, node_name])  # The node may be named after a service.
        self._suffixes = ("", *(f"@{scope}" for scope in scopes))
        """What to append to a name to find the documents that apply here, lowest layer first.

        For example, `("", "@billing")` selects `orders` and then `orders@billing`.
        """
        self._selected = over_default(kernel.settings.config.namespace)
        self.cluster = ClusterDocuments(kernel, node_name, self._on_event, self._in_below)
        self._state_machine = self.cluster.state_machine

        self._watches = WatchRegistry()
        # A change of policy may end a watcher's permission to read its document.
        self._access.on_change(self._watches.check)
        kernel.telemetry.add_queues(self._queues)

        self._below: list[LocalSource] = []
        """The layers that the cluster's documents override, in ascending order of precedence."""
        self._above: list[LocalSource] = []
        """The layers that override the cluster's documents, in the same order."""
        self._overrides = Overrides({}, self._clock.now())

        self._is_complete = False
        """Whether a read has found that every layer has its values, which they never lose."""

        settings = kernel.settings.config
        self.files_and_url: ConfigSources | None = None
        """What loads the layers below the cluster's, if the settings name any."""
        if settings.files or settings.url:
            # This module loads an HTTP client, which takes more than 1 MB.
            from microos.config import _loading

            self.files_and_url = _loading.ConfigSources(kernel, self._notify)
            self._below = self.files_and_url.layers
        if settings.values:
            self._above.append(Environment(settings.values, self._exists, self._clock.now()))
        if settings.namespace != DEFAULT:
            kernel.tasks.on_start(self._warn_of_empty_namespace)

    async def _warn_of_empty_namespace(self) -> None:
        """A misspelled namespace would otherwise get the default values without a word."""
        namespace = self._selected[-1]
        with suppress(MicroosError):  # The node may stop before it is ever ready.
            await self._kernel.readiness.wait_ready()
            if not self._state_machine.names(namespace):
                observe = self._kernel.runtime.observe
                log_event(observe, "warning", "config.namespace_empty", namespace=namespace)

    def namespaces(self, namespace: str | None) -> Namespaces:
        """Return what a `namespace` argument means: that one alone, or else those of the node."""
        return self._selected if namespace is None else (namespace,)

    def reject_unknown_prefix(self, path: str, namespaces: Namespaces) -> None:
        """Reject `staging:orders`, unless the cluster has such a document."""
        name = document_name(path)
        # The suffixes cover both `name` and `name@billing`. Version 0 means it never existed.
        for namespace in namespaces:
            if any(self._state_machine.version_of(namespace, name + s) for s in self._suffixes):
                return
        reject_namespace_prefix(path)

    def documents_of(self, path: str, namespaces: Namespaces, shape: Shape = ANY) -> list[bytes]:
        """Return the encoded document from each layer that defines it, lowest layer first.

        Args:
            shape: The type that is declared at `path`, by which variables are parsed.
        """
        name = parse_path(path)[0]
        if self._access.guards_data:
            self.cluster.require_read_all(namespaces, name)
        if not self._is_complete:
            self._require_complete(namespaces)
        if ":" in name:
            self.reject_unknown_prefix(path, namespaces)
        documents = self._in_cluster(namespaces, name)
        if (self._below or self._above) and DEFAULT in namespaces:
            return self._with_local(documents, path, shape)
        return documents

    def documents_with(
        self,
        key: tuple[str, str],
        document: bytes,
        namespaces: Namespaces,
        path: str,
        shape: Shape,
    ) -> list[bytes] | None:
        """Like `documents_of`, but substitute `document` for the cluster's document at `key`.

        An empty `document` stands for a deleted one. Return None if it doesn't apply to this node.
        """
        base, _, _ = key[1].partition("@")
        keys = [(namespace, base + suffix) for namespace in namespaces for suffix in self._suffixes]
        if key not in keys:
            return None
        documents = []
        for each in keys:
            if each == key:
                if document:
                    documents.append(document)
            elif item := self._state_machine.get(*each):
                documents.append(item.document)
        if DEFAULT not in namespaces:
            return documents
        return self._with_local(documents, path, shape)

    def names(self, namespaces: Namespaces) -> list[str]:
        """Return the sorted names of the documents in all layers."""
        self._require_complete(namespaces)
        names = {name for each in namespaces for name in self._state_machine.names(each)}
        if DEFAULT in namespaces:
            for source in (*self._below, *self._above):
                # The variables for `Shop` say `shop`, which is no document of its own.
                is_environment = source.layer == "environment"
                others = sorted(names) if is_environment else []
                taken = {spelling for name in others for spelling in spellings(name)}
                names.update(name for name in source.documents if name not in taken)
        return sorted(names)

    def layers(self, path: str, namespaces: Namespaces) -> list[tuple[ConfigSource, list[bytes]]]:
        """Return the status of each layer with its documents for `path`, lowest layer first."""
        name = document_name(path)
        now = self._clock.now()
        problem = ""
        if self._kernel.log.is_stale:
            problem = self._kernel.readiness.reason() or "this node is catching up with the cluster"
        cluster = []
        for namespace in namespaces:
            status = ConfigSource(
                layer="cluster",
                name="" if namespace == DEFAULT else namespace,
                state="stale" if problem else "ok",
                documents=len(self._state_machine.names(namespace)),
                age=None if problem else 0.0,
                error=problem,
            )
            cluster.append((status, self._in_cluster((namespace,), name)))
        if DEFAULT not in namespaces:
            return cluster
        lower: list[bytes] = []
        below = [(each.describe(now), self._add([each], lower, path, ANY)) for each in self._below]
        lower += self._in_cluster(namespaces, name)
        above = [(each.describe(now), self._add([each], lower, path, ANY)) for each in self._above]
        return [*below, *cluster, *above]

    def _with_local(self, in_cluster: list[bytes], path: str, shape: Shape) -> list[bytes]:
        """Return the cluster's documents between those of the local layers."""
        documents: list[bytes] = []
        self._add(self._below, documents, path, shape)
        documents += in_cluster
        if self._above:
            self._add(self._above, documents, path, shape)
        return documents

    def _add(
        self, sources: list[LocalSource], lower: list[bytes], path: str, shape: Shape
    ) -> list[bytes]:
        """Append each source's document and its scoped ones that apply, and return them too."""
        start = len(lower)
        name = document_name(path)
        for source in sources:
            for suffix in self._suffixes:
                document = source.document(name + suffix, lower, path, shape)
                if document is not None:
                    lower.append(document)
        return lower[start:]

    def _in_below(self, name: str) -> list[bytes]:
        """Return the document of exactly this name from each file and URL that has it."""
        # Read each source's `documents` attribute only once, because another thread may replace it.
        found = (source.documents.get(name) for source in self._below)
        return [document for document in found if document is not None]

    def _exists(self, name: str) -> bool:
        in_cluster = any(self._state_machine.get(each, name) for each in self._selected)
        return in_cluster or bool(self._in_below(name))

    def _in_cluster(self, namespaces: Namespaces, name: str) -> list[bytes]:
        """Return each namespace's document, followed by its scoped documents that apply here."""
        documents = []
        for namespace in namespaces:
            for suffix in self._suffixes:
                item = self._state_machine.get(namespace, name + suffix)
                if item is not None:
                    documents.append(item.document)
        return documents

    # Overrides.

    def override(self, path: str, data: bytes) -> None:
        """Override the value at `path` with the encoded value `data`."""
        self.reject_unknown_prefix(path, self._selected)
        values = self._overrides.values
        if path not in values and len(values) >= limits.CONFIG_OVERRIDES:
            raise LimitError(
                f"config {path!r} cannot be overridden: the limit of {limits.CONFIG_OVERRIDES} "
                "overrides has been reached; clear unused overrides first"
            )
        others = {other: old for other, old in values.items() if other != path}
        self._replace_overrides({**others, path: data})  # The last override wins.

    def clear_override(self, path: str) -> None:
        """Remove the override of exactly this path, if there is one."""
        values = self._overrides.values
        self._replace_overrides({other: data for other, data in values.items() if other != path})

    def _replace_overrides(self, values: dict[str, bytes]) -> None:
        try:
            new = Overrides(values, self._clock.now())
        except ValueError as error:
            raise LimitError(f"config cannot be overridden: {error}") from error
        old, self._overrides = self._overrides, new
        above = [source for source in self._above if source is not old]
        self._above = [*above, new] if values else above  # The last layer wins.
        changed = old.documents.items() ^ new.documents.items()
        self._notify(sorted({name for name, _ in changed}))

    # Files and URLs.

    async def load_sources(self, *, is_required: bool) -> None:
        """Read the files and the URL, before the node starts. See `ConfigSources.load`."""
        if self.files_and_url is not None:
            await self.files_and_url.load(is_required=is_required)

    def source_problems(self) -> list[tuple[str, str]]:
        """See `ConfigSources.problems`."""
        return [] if self.files_and_url is None else self.files_and_url.problems()

    def _require_complete(self, namespaces: Namespaces) -> None:
        """Raise `UnavailableError` if a layer is still missing, whose values would seem unset."""
        if BUILT_IN in namespaces:
            return  # Their readers follow them from the start, and do nothing while they are empty.
        self.cluster.require_loaded()
        missing = "" if self.files_and_url is None else self.files_and_url.missing
        if not missing:
            self._is_complete = True
        elif DEFAULT in namespaces:
            raise UnavailableError(
                f"the config can't be read yet, because this node is {missing}; retry, or call "
                "`node.wait_ready()` first",
                reason="config_source",
            )

    # Watches.

    def watch[T](
        self,
        path: str,
        namespaces: Namespaces,
        current: Callable[[], Any],
        convert: Callable[[Any], T] | None = None,
    ) -> Watch[T]:
        """Return a watch that calls `current` after each change to the document at `path`."""
        key = f"{namespaces}/{parse_path(path)[0]}"
        available = None if BUILT_IN in namespaces else self._kernel.readiness.has_config
        return self._watches.watch(key, current, convert, available)

    def _notify(self, names: Iterable[str]) -> None:
        """Notify the watchers of the documents that changed in a local layer."""
        for name in names:
            self._notify_document(DEFAULT, name)

    def _on_event(self, event: object) -> None:
        match event:
            case DocumentChanged():
                self._notify_document(event.namespace, event.name)
            case StateMachineRestored():
                for key in self._watches:
                    self._watches.notify(key)

    def _notify_document(self, namespace: str, name: str) -> None:
        """Notify the watchers of a document, and of the one that it changes if it is scoped."""
        self._wake(namespace, name)
        base, at, _ = name.partition("@")
        if at:
            self._wake(namespace, base)

    def _wake(self, namespace: str, name: str) -> None:
        """Wake the watches on a namespace alone, and those that merge it with another."""
        for namespaces in ((namespace,), self._selected):
            if namespace in namespaces:
                self._watches.notify(f"{namespaces}/{name}")

    def _queues(self) -> tuple[QueueStatistics, ...]:
        waiting = self._watches.waiting
        bound = len(self._watches) * limits.WATCH_QUEUE
        return (QueueStatistics("config.watches", waiting, bound, "latest", 0),)
