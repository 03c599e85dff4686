"""A collection that is passed in place of another kind of collection."""

from collections import ChainMap, UserDict, deque
from dataclasses import dataclass
from types import MappingProxyType

import pytest
from pydantic import BaseModel

from microos._base.values import codec_of


@dataclass
class User:
    name: str


@dataclass
class Login(User):
    password: str = "hunter2"


class Team(BaseModel):
    size: int


@pytest.mark.parametrize("hint", [list[User], tuple[User, ...], tuple[User]], ids=str)
@pytest.mark.parametrize("collection", [list, tuple, deque])
def test_a_union_sends_only_the_declared_fields_of_its_items(hint, collection):
    codec = codec_of(hint | int, "users")

    for encode in (codec.encode, codec.encode_argument):
        data = encode(collection([Login("ann")]), "users")

        assert b"hunter2" not in data
        assert list(codec.decode(data)) == [User("ann")]


@pytest.mark.parametrize("mapping", [dict, MappingProxyType, ChainMap, UserDict])
def test_a_union_sends_only_the_declared_fields_of_a_mappings_values(mapping):
    codec = codec_of(dict[str, User] | int, "users")

    for encode in (codec.encode, codec.encode_argument):
        data = encode(mapping({"ann": Login("ann")}), "users")

        assert b"hunter2" not in data
        assert codec.decode(data) == {"ann": User("ann")}


@pytest.mark.parametrize("other", [tuple[User], list[User]], ids=str)
@pytest.mark.parametrize("collection", [list, tuple, deque])
def test_a_tuple_of_another_length_does_not_decide_what_is_sent(other, collection):
    # Only pydantic allows several arrays in a union, and the model selects it.
    codec = codec_of(tuple[User, User] | other | Team, "users")

    for encode in (codec.encode, codec.encode_argument):
        data = encode(collection([Login("ann")]), "users")

        assert b"hunter2" not in data
        assert list(codec.decode(data)) == [User("ann")]
