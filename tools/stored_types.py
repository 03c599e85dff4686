"""Describes the types of stored data as JSON, so that none can change unnoticed.

    python tools/stored_types.py                describe the current format, for the tests
    python tools/stored_types.py 7 CHECKOUT     describe the commands of the release that wrote 7

The second kind of file is shipped, and `microos/_kernel/formats/commands` makes decoders of it.
"""

import argparse
import json
import re
import sys
from importlib import import_module
from pathlib import Path
from typing import Any, get_args

import msgspec
from msgspec import inspect

ROOT = Path(__file__).resolve().parent.parent
FIXTURES = ROOT / "tests/project/compatibility/formats"
COMMANDS = ROOT / "microos/_kernel/formats/commands"

OTHER_TYPES = {
    "_endpoints.endpoint": ["SentArguments"],
    "_kernel.consensus.feed.last_known": ["KnownCopy"],
    "_kernel.formation.bootstrap": ["BootstrapState"],
    "_kernel.local.files": ["MemberFile"],
    "_kernel.storage.files": ["DirectoryIdentity"],
    "_kernel.storage.records": ["SegmentSeal"],
    "_node.backup_file": ["BackupHeader", "EventFile"],
    "db._outbox.tasks": ["OutboxTask"],
    "event._log.chunk": ["_ChunkFile"],
    "event._record": ["EventRecord"],
    "kv._memory.journal": ["JournalPosition", "JournalRecord"],
    "raft.composite": ["_SnapshotChunk", "_SystemState"],
    "raft.entry": ["HardState", "InitialCluster", "LogCommand", "RaftEntry", "SnapshotMark"],
    "raft.restore": ["Replacement"],
    "raft.sessions": ["SystemResult"],
    "ring.epochs": ["_RingSnapshot"],
    "ring.mirror": ["MirrorHeader"],
    "rpc.messages": ["FailureFrame"],
    "task._records.record": ["TaskRecord"],
    "task._sagas.rejections": ["_StepRejection"],
}
"""What is stored in a file of its own or inside a `bytes` field, by module."""

FORMAT_1_COMMANDS = {
    1: "sync.messages",
    2: "config.messages",
    3: "event.machine",
    4: "event.group_machine",
    5: "ring.epochs",
    6: "auth.messages",
    7: "node.registry",
}
"""The module with each state machine's `Command`. Format 1 had no base class to find them by."""

_DEFINES_STATE_MACHINE = re.compile(r"^class (\w+)\(\s*Typed(?:State)?Machine\[", re.MULTILINE)

type Json = Any


class Description:
    """Describes types. Each struct is described once, in `structs`, and referred to by name."""

    def __init__(self) -> None:
        self.structs: dict[str, Json] = {}
        self.names: dict[type, str] = {}

    def of(self, hint: Any) -> Json:
        return self._describe(inspect.type_info(hint))

    def _describe(self, value: Any) -> Json:
        # `typing` caches equal hints, so whether we see `A | B` or `B | A`, and 0 or 0.0,
        # depends on what was imported first. Either must give the same description.
        match value:
            case inspect.Metadata():
                return self._describe(value.type)
            case inspect.StructType():
                return {"type": "Struct", "name": self._add_struct(value)}
            case inspect.UnionType():
                return {"type": "Union", "types": sorted(self._describe(value.types), key=repr)}
            case inspect.EnumType():
                return {"type": "Literal", "values": [member.value for member in value.cls]}
            case inspect.NamedTupleType():
                return {"type": "Tuple", "item_types": [self._field(f) for f in value.fields]}
            case inspect.Type():
                # Besides its class, a type has only constraints and the types of its items.
                details = msgspec.structs.asdict(value).items()
                described = {key: self._describe(each) for key, each in details if each is not None}
                return {"type": type(value).__name__.removesuffix("Type"), **described}
            case tuple():
                return [self._describe(each) for each in value]
            case float() if value.is_integer():
                return int(value)
            case _:
                return value

    def _add_struct(self, struct: inspect.StructType) -> str:
        if struct.cls not in self.names:
            name = struct.cls.__name__
            while name in self.names.values():
                name += "'"
            self.names[struct.cls] = name
            self.structs[name] = {
                "options": {
                    "tag": struct.tag,
                    "tag_field": struct.tag_field,
                    "array_like": struct.array_like,
                    "forbid_unknown_fields": struct.forbid_unknown_fields,
                },
                "fields": [self._field(field) for field in struct.fields],
            }
        return self.names[struct.cls]

    def _field(self, field: inspect.Field) -> Json:
        described = {"field": field.encode_name, **self._describe(field.type)}
        if not field.required:
            # The default is what older data means, so it is as much a part of the format.
            has_factory = field.default is msgspec.NODEFAULT
            default = field.default_factory() if has_factory else field.default
            described["default"] = repr(msgspec.to_builtins(default, builtin_types=(bytes,)))
        return described


def _load(module: str, name: str) -> Any:
    return getattr(import_module(f"microos.{module}"), name)


def _state_machines(source: Path) -> dict[int, tuple[Any, ...]]:
    """Return the command, result and snapshot type of each state machine, by its number."""
    found = {}
    for path in sorted((source / "microos").rglob("*.py")):
        module = path.relative_to(source / "microos").with_suffix("").parts
        if module[:2] == ("_kernel", "formats"):
            continue
        for name in _DEFINES_STATE_MACHINE.findall(path.read_text()):
            cls = _load(".".join(module), name)
            found[cls.number] = get_args(cls.__orig_bases__[0])
    return dict(sorted(found.items()))


def describe_commands(format: int, source: Path) -> str:
    """Describe the commands of the checkout at `source`, from which `microos` must be imported."""
    commands = {0: _load("raft.sessions", "SystemCommand")}
    if format == 1:
        commands |= {number: _load(each, "Command") for number, each in FORMAT_1_COMMANDS.items()}
    else:
        commands |= {number: types[0] for number, types in _state_machines(source).items()}

    description = Description()
    types = {str(number): description.of(command) for number, command in commands.items()}
    if validated := [cls for cls in description.names if hasattr(cls, "__post_init__")]:
        raise ValueError(f"a description can't express the `__post_init__` of {validated}")
    return _render(types, description.structs)


def describe_current() -> str:
    """Describe everything that this checkout stores."""
    hints = {"0 command": _load("raft.sessions", "SystemCommand")}
    for number, (command, result, snapshot) in _state_machines(ROOT).items():
        # Results are stored too, because sessions keep them for retries.
        hints |= {f"{number} command": command, f"{number} result": result}
        hints[f"{number} snapshot"] = snapshot
    for module, names in OTHER_TYPES.items():
        hints |= {name: _load(module, name) for name in names}

    description = Description()
    types = {name: description.of(hint) for name, hint in hints.items()}
    return _render(types, description.structs)


def _render(types: dict[str, Json], structs: dict[str, Json]) -> str:
    """Return JSON with one line for each field, so that a diff shows what has changed."""
    roots = [f"  {json.dumps(name)}: {json.dumps(each)}" for name, each in types.items()]
    blocks = []
    for name, struct in sorted(structs.items()):
        fields = ",".join(f"\n    {json.dumps(field)}" for field in struct["fields"])
        options = json.dumps(
            {
                key: value
                for key, value in struct["options"].items()
                if value is not None and value is not False
            }
        )
        blocks.append(f'  {json.dumps(name)}: {{"options": {options}, "fields": [{fields}\n  ]}}')
    separator = ",\n"
    return (
        f'{{"types": {{\n{separator.join(roots)}\n}},\n'
        f'"structs": {{\n{separator.join(blocks)}\n}}}}\n'
    )


def main() -> None:
    parser = argparse.ArgumentParser(description="Describe the types of stored data.")
    parser.add_argument("format", type=int, nargs="?", help="an earlier format")
    parser.add_argument("checkout", type=Path, nargs="?", help="the release that wrote it")
    arguments = parser.parse_args()

    if arguments.format is None:
        path = FIXTURES / str(_load("_kernel.storage.files", "FORMAT")) / "types.json"
        text = describe_current()
    elif arguments.checkout is None or not (arguments.checkout / "microos").is_dir():
        parser.error("expected a checkout of microos after the format")
    else:
        sys.path.insert(0, str(arguments.checkout))
        path = COMMANDS / f"{arguments.format}.json"
        text = describe_commands(arguments.format, arguments.checkout)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    print(f"wrote {path.relative_to(ROOT)}")


if __name__ == "__main__":
    main()
