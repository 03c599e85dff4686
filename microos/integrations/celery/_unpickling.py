"""Lets kombu load the results and messages that were pickled under an earlier microos."""

from kombu import serialization
from kombu.utils.encoding import str_to_bytes

from microos._base.python.internals import read_internal
from microos.integrations._pickles import load_pickle

_CONTENT_TYPE = "application/x-python-serialize"


def replace_unpickler() -> None:
    """Replace kombu's own decoder of pickles, which `accept_content` still has to allow."""
    effect = "a pickle of a class that microos has moved can't be loaded"
    decoders = read_internal(
        serialization.registry, "_decoders", {}, project="kombu", effect=effect
    )
    # One that the application has registered may restrict what a pickle can load, so it stays.
    if decoders.get(_CONTENT_TYPE) is serialization.unpickle:
        decoders[_CONTENT_TYPE] = lambda data: load_pickle(str_to_bytes(data))
