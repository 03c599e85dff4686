"""A collection that is passed in place of another kind of collection."""

from collections import deque
from dataclasses import dataclass

import pytest

from microos._base.values import codec_of


@dataclass
class User:
    name: str


@dataclass
class Login(User):
    password: str = "hunter2"


@pytest.mark.parametrize("hint", [list[User], tuple[User, ...], tuple[User]], ids=str)
@pytest.mark.parametrize("collection", [list, tuple, deque])
def test_a_union_sends_only_the_declared_fields_of_its_items(hint, collection):
    codec = codec_of(hint | int, "users")

    for encode in (codec.encode, codec.encode_argument):
        data = encode(collection([Login("ann")]), "users")

        assert b"hunter2" not in data
        assert list(codec.decode(data)) == [User("ann")]
