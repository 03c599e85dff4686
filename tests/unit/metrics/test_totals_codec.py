"""The ledger reuses decoded parts of a record, but never instead of what is actually stored."""

from microos._base.encoding.codec import encode_in_order
from microos.metrics._ledger import LedgerTotals, _TotalsCodec
from microos.metrics._reports import MetricSets, SeriesSet


def orders(count: float) -> MetricSets:
    each = SeriesSet("orders", "counter", "Orders placed.", {("_total", ()): count}, True)
    return {each.key: each}


def test_only_the_parts_that_another_node_has_changed_are_decoded_again() -> None:
    codec, ours = (
        _TotalsCodec(),
        LedgerTotals(orders(5.0), {"worker": orders(1.0)}, ("old",), 7.0),
    )
    assert codec.encode(ours) == encode_in_order(ours)
    theirs = ours.with_report("worker", orders(2.0))
    found = codec.decode(encode_in_order(theirs))
    assert found == theirs
    assert found.exited is ours.exited
    merged = found.without_entry("worker")
    assert codec.encode(merged) == encode_in_order(LedgerTotals(orders(7.0), {}, ("old",), 7.0))
    # That write lost its compare-and-set, so the stored record is still the other node's.
    assert codec.decode(encode_in_order(theirs)) == theirs
