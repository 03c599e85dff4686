"""Levels of loggers that are set for the whole cluster, for a time.

The config has them, so a node that starts later uses them, too.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from math import inf
from typing import Any

import msgspec

from microos._base.clock import Clock
from microos.config._config import Config

DOCUMENT, NAMESPACE = "log-levels", "microos"


class LevelRule(msgspec.Struct, frozen=True):
    """The level of one logger."""

    level: str
    until: float = inf
    """Wall-clock time [s]."""


Rules = dict[str, LevelRule]
"""By name of the logger."""


_replaced: dict[str, int] = {}
"""The levels that the loggers of this process had before, by name."""

_running: list[LevelOverrides] = []
"""Those of all nodes of this process."""


class LevelOverrides:
    """Applies the rules in this process."""

    def __init__(self, config: Config, clock: Clock) -> None:
        self._config = config
        self._clock = clock

    async def set(self, logger: str, level: str, seconds: float, timeout: float) -> None:
        """Set the level of a logger in all processes. An empty level removes the rule."""
        rule = LevelRule(level, self._clock.wall() + seconds)

        def change(rules: Rules) -> Rules:
            kept = {name: found for name, found in rules.items() if self._is_active(found)}
            kept.pop(logger, None)
            return {**kept, logger: rule} if level else kept

        value = self._config.value(DOCUMENT, dict[str, LevelRule], namespace=NAMESPACE)
        await value.update(change, timeout=timeout)

    async def run(self) -> None:
        """Apply the rules of the cluster and end them in time, until cancelled."""
        rules: Rules = {}
        _running.append(self)
        try:
            async with self._config.watch(DOCUMENT, namespace=NAMESPACE) as states:
                while True:
                    active = [rule.until for rule in rules.values() if self._is_active(rule)]
                    left = min(active, default=inf) - self._clock.wall()
                    with self._clock.timeout_at(self._clock.now() + left):
                        rules = _rules_of((await anext(states)).value)
                    _apply({n: r.level for n, r in rules.items() if self._is_active(r)})
        finally:
            _running.remove(self)
            if not _running:
                _apply({})

    def _is_active(self, rule: LevelRule) -> bool:
        return self._clock.wall() < rule.until


def _apply(levels: Mapping[str, str]) -> None:
    """Set these levels, and restore those of all other loggers."""
    for name in _replaced.keys() - levels.keys():
        logging.getLogger(name).setLevel(_replaced.pop(name))
    for name, level in levels.items():
        logger = logging.getLogger(name)
        _replaced.setdefault(name, logger.level)
        logger.setLevel(level.upper())


def _rules_of(value: Any) -> Rules:
    """Return the rules in a config value. Others than this module may have written it."""
    try:
        rules = msgspec.convert(value or {}, dict[str, LevelRule])
    except msgspec.ValidationError:
        return {}
    known = logging.getLevelNamesMapping()
    return {name: rule for name, rule in rules.items() if rule.level.upper() in known}
