from hypothesis import given
from hypothesis import strategies as st

from microos.rpc.metadata import Metadata

keys = st.text("aAbB-", max_size=2)


@given(st.lists(st.tuples(keys, st.booleans())))
def test_metadata_behaves_as_a_dictionary_of_lower_case_keys(
    changes: list[tuple[str, bool]],
) -> None:
    metadata, model = Metadata({"A": "0"}), {"a": "0"}

    for number, (key, is_set) in enumerate(changes):
        if is_set:
            metadata[key] = model[key.lower()] = str(number)
        else:
            assert metadata.pop(key, None) == model.pop(key.lower(), None)
        assert dict(metadata) == model
        assert metadata.get(key.upper()) == model.get(key.lower())
        assert (key.upper() in metadata) == (key.lower() in model)
        assert len(metadata) == len(model)
