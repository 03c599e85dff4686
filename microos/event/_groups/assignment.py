"""Divides a group's partitions among its consumers, and moves as few as possible.

The consumers that match the same rule of a traffic split form a *pool*. Each pool gets its share of
the partitions, and divides them evenly. Without a split, there is one pool.

This runs in a state machine, so old log entries must keep leading to the same assignment.
"""

from collections import Counter
from collections.abc import Mapping, Sequence

from microos._base.types import SessionId
from microos.discovery._eligibility import Standing, group_weights

ConsumerId = tuple[SessionId, int]
"""A session and the consumer's number within it."""


def assign_partitions(
    current: Sequence[ConsumerId | None], consumers: Mapping[ConsumerId, Standing]
) -> list[ConsumerId]:
    """Return a consumer for each partition, given where it is now. There must be a consumer."""
    assigned: dict[int, ConsumerId] = {}
    vacancies: list[ConsumerId] = []  # Each consumer, once for every partition that it still needs.
    for rule, quota in _quotas(consumers, len(current)).items():
        pool = [consumer for consumer, standing in consumers.items() if standing.group == rule]
        staying = _choose_staying(current, pool, quota)
        assigned |= staying

        loads = Counter(staying.values())
        for _ in range(quota - len(staying)):
            least_loaded = min(pool, key=loads.__getitem__)
            vacancies.append(least_loaded)
            loads[least_loaded] += 1

    moving = [number for number in range(len(current)) if number not in assigned]
    assigned.update(zip(moving, vacancies, strict=True))
    return [assigned[number] for number in range(len(current))]


def _quotas(consumers: Mapping[ConsumerId, Standing], partitions: int) -> dict[str, int]:
    """Return the number of partitions for each pool that gets any."""
    weights = group_weights(consumers.values())
    weight_left = sum(weights.values())
    quotas = {}
    for rule, weight in sorted(weights.items()):
        # Divide what is left, so that the rounded quotas add up to all of the partitions.
        quota = round(partitions * weight / weight_left)
        if quota:
            quotas[rule] = quota
        partitions -= quota
        weight_left -= weight
    return quotas


def _choose_staying(
    current: Sequence[ConsumerId | None], pool: list[ConsumerId], quota: int
) -> dict[int, ConsumerId]:
    """Return the partitions of a pool that needn't move, by number, with their consumers."""
    # Each consumer gets `share` partitions. The remainder are extras, at most one for each.
    share, extras_left = divmod(quota, len(pool))
    loads = dict.fromkeys(pool, 0)
    staying = {}
    for number, consumer in enumerate(current):
        if consumer is None or consumer not in loads:
            continue
        takes_extra = loads[consumer] == share and extras_left > 0
        if loads[consumer] < share or takes_extra:
            staying[number] = consumer
            loads[consumer] += 1
        if takes_extra:
            extras_left -= 1
    return staying
