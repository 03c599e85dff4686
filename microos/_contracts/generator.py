"""Writes the Python module with which another code base uses a service.

Invariant: text from the contract only enters the source through `source.py`, or as the name of a
parameter or an error's field, which `validation.py` has checked to be an identifier.

The stubs set neither `idempotent` nor `timeout`, so they follow the instance that they call.
"""

import ast
import re
from collections.abc import Iterator
from graphlib import TopologicalSorter
from typing import Any

from microos._base.python.extras import missing_extra
from microos._base.values.schemas import Schema
from microos._contracts.document import DescribedFunction, DescribedParameter, ServiceContract
from microos._contracts.models import GeneratedModels
from microos._contracts.source import IMPORTS, PROVIDER_DEFAULT, USED_NAMES, NameScope, literal
from microos.errors import SettingsError

try:
    import black
    import isort
except ImportError as error:
    raise ImportError(missing_extra("generating a client", "codegen")) from error

HEADER = "# Written by `microos generate`. Don't edit this file; generate it again.\n\n"


def generate_client(contract: ServiceContract) -> str:
    """Return the source of a client for a contract that has passed `check_contract`.

    Raises:
        SettingsError: If the contract has no equivalent in Python.
    """
    try:
        tree = ast.parse("\n".join(_ClientWriter(contract).statements()))
        source = _with_tidy_imports(tree)
        compile(source, "the client", "exec")
        # Unless it is told to be fast, black verifies that it hasn't changed the code's meaning.
        return HEADER + black.format_file_contents(source, fast=False, mode=black.Mode())
    except Exception as error:  # The libraries have no common error for what they can't handle.
        raise SettingsError([f"cannot generate a client for {contract.service}: {error}"]) from None


class _ClientWriter:
    def __init__(self, contract: ServiceContract) -> None:
        self._contract = contract
        self._module = module = NameScope(USED_NAMES)
        self._function_names = {name: module.claim(name) for name, _ in contract.functions()}
        self._error_names = {name: module.claim(name) for name in contract.errors}
        self._models = GeneratedModels([*_used_schemas(contract)], contract.definitions, module)

    def statements(self) -> Iterator[str]:
        """Yield the client's source: its imports, models, errors, stubs and events."""
        contract = self._contract
        yield literal(f"A client for the service {contract.service}.")
        yield IMPORTS
        yield from self._models.statements

        bases = {name: error.bases for name, error in contract.errors.items()}
        for name in TopologicalSorter(bases).static_order():
            if name in contract.errors:  # The others are built-in base classes.
                yield from self._error(name)

        stubs = [line for name, each in contract.functions() for line in self._stub(name, each)]
        # Define the placeholder for defaults that only the provider knows, if a stub uses it.
        if any(PROVIDER_DEFAULT in line for line in stubs):
            yield f"{PROVIDER_DEFAULT}: Any = {literal(PROVIDER_DEFAULT)}"
        yield from stubs

        event_types = {}
        for topic, event in contract.events.items():
            alias = self._module.claim(re.sub(r"[\W_]", "", topic.title()) + "Event")
            event_types[topic] = alias
            yield f"{self._module.claim(topic.upper())}: Final = {literal(topic)}"
            yield f"{alias}: TypeAlias = {self._models.annotation(event.value)}"
        yield self._declarations(event_types)

    def _error(self, name: str) -> Iterator[str]:
        """Yield the lines of an error's class, whose constructor takes its fields as keywords."""
        error = self._contract.errors[name]
        class_name = self._error_names[name]
        header = [self._error_names.get(base, base) for base in error.bases]
        if class_name != name:  # We had to rename the class, but its name on the wire must stay.
            header.append(f"name={literal(name)}")
        yield f"class {class_name}({', '.join(header)}):"
        if error.description:
            yield f"    {literal(error.description)}"
        yield f"    reason = {literal(error.reason)}"
        if error.http_status is not None:
            yield f"    http_status = {literal(error.http_status)}"

        fields = error.fields["properties"]
        if not fields:
            return
        scope = NameScope(fields)  # A field may itself be called `self` or `message`.
        this = scope.claim("self")
        message = scope.claim("message")
        keywords = []
        for field, schema in fields.items():
            keyword = f"{field}: {self._models.annotation(schema)}"
            if default := self._models.default(schema):
                keyword += f" = {default}"
                # Make the default a class attribute too, unless that shadows a name that we use. An
                # older instance doesn't send the field, and a received error skips `__init__`.
                if field not in USED_NAMES:
                    yield f"    {keyword}"
            keywords.append(keyword)
        yield f"    def __init__({this}, {message}: str = '', *, {', '.join(keywords)}) -> None:"
        yield f"        microos.MicroosError.__init__({this}, {message})"
        yield from (f"        {this}.{field} = {field}" for field in fields)

    def _stub(self, name: str, function: DescribedFunction) -> Iterator[str]:
        """Yield the lines of the `@microos.remote` function for an endpoint or a task."""
        options = [
            literal(f"{self._contract.service}.{name}"),
            f"task={name in self._contract.tasks}",
        ]
        if function.raises:
            options.append(
                f"raises=[{', '.join(self._error_names[each] for each in function.raises)}]"
            )
        result = self._models.annotation(function.result)
        if function.yields is not None:
            result = f"AsyncIterator[{result}]"

        yield f"@microos.remote({', '.join(options)})"
        yield f"async def {self._function_names[name]}({self._parameters(function)}) -> {result}:"
        if function.description:
            yield f"    {literal(function.description)}"
        yield "    raise NotImplementedError"
        if function.yields is not None:
            yield "    yield"  # This makes a stream's stub an async generator.

    def _parameters(self, function: DescribedFunction) -> str:
        parameters = function.parameters()
        positional = [self._parameter(each) for each in parameters if not each.is_keyword_only]
        keyword_only = [self._parameter(each) for each in parameters if each.is_keyword_only]
        if takes := function.takes:
            stream = f"{takes['title']}: AsyncIterator[{self._models.annotation(takes)}]"
            if "x-position" in takes:
                positional.insert(takes["x-position"], stream)
            else:
                keyword_only.append(stream)
        return ", ".join([*positional, "*", *keyword_only] if keyword_only else positional)

    def _parameter(self, parameter: DescribedParameter) -> str:
        source = f"{parameter.name}: {self._models.annotation(parameter.schema)}"
        if parameter.is_required:
            return source
        # The default is only for the reader and for fakes, because an omitted argument isn't sent.
        return f"{source} = {self._models.default(parameter.schema) or PROVIDER_DEFAULT}"

    def _declarations(self, event_types: dict[str, str]) -> str:
        """Return what `microos.testing.fake` needs to know beyond the stubs."""
        contract = self._contract
        endpoints = {
            self._function_names[name]: _options(each, "idempotent", "timeout", "scope", "public")
            for name, each in contract.endpoints.items()
        }
        tasks = {
            self._function_names[name]: _options(each, "attempts", "timeout", "at_most_once")
            for name, each in contract.tasks.items()
        }
        events = ", ".join(f"{literal(topic)}: {alias}" for topic, alias in event_types.items())
        return (
            f"__microos_contract__: dict[str, Any] = {{'service': {literal(contract.service)}, "
            f"'endpoints': {literal(endpoints)}, 'tasks': {literal(tasks)}, "
            f"'events': {{{events}}}}}"
        )


def _options(function: DescribedFunction, *names: str) -> dict[str, Any]:
    return {name: getattr(function, name) for name in names if getattr(function, name)}


def _used_schemas(contract: ServiceContract) -> Iterator[Schema]:
    """Yield every schema for which the client needs a type annotation."""
    for _, function in contract.functions():
        yield from (parameter.schema for parameter in function.parameters())
        yield function.result
        if function.takes is not None:
            yield function.takes
    for error in contract.errors.values():
        yield from error.fields["properties"].values()
    for event in contract.events.values():
        yield event.value


def _with_tidy_imports(module: ast.Module) -> str:
    """Return the source of a module, with only the imports that it uses, merged and sorted."""
    used = {
        node.id
        for node in ast.walk(module)
        if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load)
    }

    docstring, *statements = module.body
    imports = [each for each in statements if isinstance(each, ast.Import | ast.ImportFrom)]
    definitions = [each for each in statements if each not in imports]
    for statement in imports:
        statement.names = [each for each in statement.names if (each.asname or each.name) in used]

    # isort gets only the imports, because it obeys directives even within strings.
    needed = _source_of([each for each in imports if each.names])
    tidy = isort.code(needed, profile="black", known_third_party=["microos"])
    return "\n".join([_source_of([docstring]), tidy, _source_of(definitions)])


def _source_of(statements: list[ast.stmt]) -> str:
    return ast.unparse(ast.Module(statements, type_ignores=[]))
