"""Temporary, cluster-wide overrides of logger levels.

The overrides are stored in the replicated config store, so they also apply to nodes that start
later.
"""

import logging
from collections.abc import Mapping
from math import inf
from typing import Any

import msgspec

from microos._base.timing.clock import Clock
from microos.config._config import Config

DOCUMENT = "log-levels"
NAMESPACE = "microos"


class LevelRule(msgspec.Struct, frozen=True):
    """A level override for one logger."""

    level: str
    until: float = inf
    """When the override expires, as Unix time."""


Rules = dict[str, LevelRule]
"""Overrides, keyed by logger name."""


_original_levels: dict[str, int] = {}
"""The original levels of the overridden loggers, keyed by logger name."""

_running: list[LevelOverrides] = []
"""One instance for each open node in this process."""


class LevelOverrides:
    """Applies the cluster's level overrides to the loggers of this process."""

    def __init__(self, config: Config, clock: Clock) -> None:
        self._config = config
        self._clock = clock

    async def set(self, logger: str, level: str, seconds: float, timeout: float) -> None:
        """Override a logger's level in all processes. An empty level removes the override."""
        rule = LevelRule(level, self._clock.wall() + seconds)

        def change(rules: Rules) -> Rules:
            retained = self._active(rules)
            retained.pop(logger, None)
            return {**retained, logger: rule} if level else retained

        value = self._config.value(DOCUMENT, dict[str, LevelRule], namespace=NAMESPACE)
        await value.update(change, timeout=timeout)

    async def run(self) -> None:
        """Watch the overrides, applying and expiring them, until cancelled."""
        rules: Rules = {}
        _running.append(self)
        try:
            async with self._config.watch(DOCUMENT, namespace=NAMESPACE) as states:
                while True:
                    # Wake up when the document changes or the next override expires.
                    expiries = [rule.until for rule in self._active(rules).values()]
                    remaining = min(expiries, default=inf) - self._clock.wall()
                    with self._clock.timeout(remaining):
                        state = await anext(states)
                        rules = _rules_of(state.value)
                    active = self._active(rules)
                    apply_overrides({name: rule.level.upper() for name, rule in active.items()})
        finally:
            _running.remove(self)
            if not _running:  # Loggers belong to the process, which may have other nodes.
                apply_overrides({})

    def _active(self, rules: Rules) -> Rules:
        now = self._clock.wall()
        return {name: rule for name, rule in rules.items() if now < rule.until}


def current_overrides() -> dict[str, int]:
    """Return the levels of the loggers that are overridden in this process."""
    return {name: logging.getLogger(name).level for name in list(_original_levels)}


def own_level(logger: logging.Logger) -> int:
    """Return the level that a logger has without an override."""
    name = "" if logger is logging.root and "" in _original_levels else logger.name
    return _original_levels.get(name, logger.level)


def apply_overrides(levels: Mapping[str, str | int]) -> None:
    """Apply `levels`, and restore the original level of loggers that are no longer overridden."""
    for name in _original_levels.keys() - levels.keys():
        logging.getLogger(name).setLevel(_original_levels.pop(name))
    for name, level in levels.items():
        logger = logging.getLogger(name)
        _original_levels.setdefault(name, logger.level)
        logger.setLevel(level)


def _rules_of(value: Any) -> Rules:
    """Parse the overrides document, ignoring invalid entries because users can edit it directly."""
    try:
        rules = msgspec.convert(value or {}, dict[str, LevelRule])
    except msgspec.ValidationError:
        return {}
    level_names = logging.getLevelNamesMapping()
    return {name: rule for name, rule in rules.items() if rule.level.upper() in level_names}
