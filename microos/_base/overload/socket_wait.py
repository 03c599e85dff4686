"""Counts the time that a call has waited in its socket against it, before the shedder sees it.

A busy event loop reads its sockets late, and all endpoints share that queue. An endpoint whose
calls just make it would never shed. It would keep the queue nearly as long as the timeout, and any
fluctuation would then make everybody's calls late. Unlike other queues, this one is measured. So
the longer a call has waited there, the more time to spare we demand of it.

We don't refuse such calls ourselves, because the shedder would then see no overload, and lift its
limit.

Threads: any.
"""

from microos._base.overload.shedding import Admission, LoadShedder

MARGIN_SHARE = 0.25
"""A call needs this share of its wait as time to spare."""


def admit_after_wait(
    shedder: LoadShedder, now: float, budget: float, waited: float
) -> Admission | None:
    """Admit a call that has `budget` seconds left after `waited` seconds, or return None."""
    margin = min(MARGIN_SHARE * waited, budget)
    admission = shedder.admit(now, budget - margin, waited + margin)
    if admission is not None and margin > 0:
        # Measure the call against its real deadline. If it succeeded after the earlier one, the
        # shedder would take it for a long poll, and its time in the queue for the usual latency.
        admission.budget = budget
        admission.waited = waited
    return admission
