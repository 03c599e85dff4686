"""Parses a TOML, JSON or YAML source into config documents.

An error has the line, and may name a key. It never quotes a value, which may be a secret.
"""

import re
import tomllib
from contextlib import suppress
from typing import Any

import msgspec

from microos._base import limits
from microos._base.encoding.json_text import decode_json, describe_repeated_key
from microos._base.encoding.text import decode_text
from microos._base.python.extras import missing_extra
from microos.config._layers import encode_documents
from microos.config._merging import reject_repeated_paths


def parse(name: str, suffix: str, data: bytes) -> dict[str, bytes]:
    """Parse a file or a response body into encoded documents.

    Args:
        name: The file's path, or the URL without its secrets.
        suffix: `.toml`, `.yaml` or `.yml`, in any letter case. Anything else is parsed as JSON.

    Raises:
        ValueError: If the data is empty, too large or malformed. The message lacks `name`.
    """
    if len(data) > limits.CONFIG_SOURCE_MAX:
        raise ValueError(f"the source exceeds the limit of {limits.CONFIG_SOURCE_MAX} bytes")
    text = decode_text(data, "the source")
    # An empty file is valid TOML and YAML, but usually indicates a full disk or a partial write.
    if not text:
        raise ValueError(
            "the source is empty; if this is intentional, add a comment to it, or {} in JSON"
        )
    try:
        match suffix.lower():
            case ".toml":
                source = _parse_toml(text)
            case ".yaml" | ".yml":
                source = _parse_yaml(name, text)
            case _:
                source = _parse_json(text)
        documents = encode_documents(source)
        reject_repeated_paths(source)
        return documents
    except RecursionError:
        raise ValueError("the data is nested too deeply") from None


def _parse_toml(text: str) -> Any:
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        problem, _, position = str(error).rpartition(" (at ")
    lines = text.rstrip().split("\n")
    found = re.match(r"line (\d+)", position)  # Otherwise, it is the end of the document.
    line = int(found[1]) if found else len(lines)
    if problem == "Cannot overwrite a value":  # This is how `tomllib` reports a repeated key.
        with suppress(ValueError, IndexError):  # The entry may have several lines.
            (key,) = tomllib.loads(lines[line - 1].strip())
            problem = describe_repeated_key(key)
    raise ValueError(f"line {line}: {problem}")


def _parse_json(text: str) -> Any:
    data = text.encode()
    try:
        return decode_json(data)
    except msgspec.DecodeError as error:
        problem = str(error)
    if problem.startswith("line "):
        raise ValueError(problem)
    # msgspec counts bytes, and gives no position if the input ends too early.
    found = re.search(r" \(byte (\d+)\)$", problem)
    line = data.count(b"\n", 0, int(found[1]) if found else len(data.rstrip())) + 1
    raise ValueError(f"line {line}: {problem[: found.start()] if found else problem}")


def _parse_yaml(name: str, text: str) -> Any:
    try:
        from microos.config._yaml import parse_yaml
    except ImportError:
        raise ValueError(missing_extra("YAML", "yaml")) from None
    return parse_yaml(name, text)
