"""An abbreviated ID is expanded only if it is unique."""

import pytest

from microos._admin.short_ids import unique_id
from microos.errors import RejectedError


def test_a_prefix_is_expanded_only_if_one_id_matches() -> None:
    assert unique_id("node", "abcd", ["abcd01", "abcd01"]) == "abcd01"
    assert unique_id("node", "abcd", []) == "abcd"
    with pytest.raises(RejectedError, match="ambiguous; it matches abcd01, abcd02"):
        unique_id("node", "abcd", ["abcd02", "abcd01"])
