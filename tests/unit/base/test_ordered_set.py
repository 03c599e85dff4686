import ast

import pytest
from hypothesis import given
from hypothesis import strategies as st

from microos._base.ordered_set import OrderedSet
from tests.support.environments import ROOT


@given(st.lists(st.tuples(st.booleans(), st.text("abcd", max_size=1))))
def test_members_keep_the_order_in_which_they_joined(steps: list[tuple[bool, str]]) -> None:
    members: OrderedSet[str] = OrderedSet()
    expected: list[str] = []

    for should_add, member in steps:
        if should_add:
            members.add(member)
            expected += [] if member in expected else [member]
        else:
            members.discard(member)
            expected = [each for each in expected if each != member]

    assert list(members) == list(OrderedSet(expected * 2)) == expected


def test_removing_an_absent_member_is_an_error() -> None:
    with pytest.raises(KeyError):
        OrderedSet([1]).remove(2)


def test_no_class_shares_one_set_among_its_instances() -> None:
    """msgspec copies a default of `{}` for each instance, but not one of `OrderedSet()`."""
    sources = {path: path.read_text(encoding="utf-8") for path in ROOT.glob("microos/**/*.py")}

    shared = [
        f"{path.relative_to(ROOT)}:{field.lineno}"
        for path, source in sources.items()
        if "OrderedSet" in source
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.ClassDef)
        for field in node.body
        if isinstance(field, ast.AnnAssign) and ast.unparse(field).endswith("= OrderedSet()")
    ]

    assert shared == []
