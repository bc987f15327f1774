"""Import the unmodified `etcd3` 0.12.0 from PyPI with any version of protobuf.

The generated modules of that release build their descriptors in Python statements, which protobuf 4 and newer reject.
The serialized descriptors inside these statements are still valid. This module reads them from the source text, makes
message classes from them, and puts the resulting modules into ``sys.modules`` before etcd3 imports its own. The classes
use a descriptor pool of their own: other packages also have a ``rpc.proto``, ``kv.proto`` or ``auth.proto``, and the
names would collide in the default pool.

This depends on the file layout of one release, so that release is pinned.
"""

from __future__ import annotations

import ast
import importlib
import importlib.util
import re
import sys
import threading
from pathlib import Path
from types import ModuleType
from typing import Any

from taskgraph.errors import UsageError
from taskgraph.garbage import while_importing

_STEMS = ("kv", "auth", "rpc")  # in the order of their imports
# The argument has a line of its own. Parsing the whole file would cost each rank and keeper as much as importing gRPC.
_SERIALIZED = re.compile(r"^ *serialized_pb=(.*?),?$", re.MULTILINE)
_one_at_a_time = threading.Lock()


def load() -> Any:
    """Return ``etcd3.etcdrpc``: the stubs and messages of etcd's API.

    If the program has already imported etcd3, that module is used.

    Raises
    ------
    UsageError
        etcd3 is not installed, or its release cannot be imported in either way.
    """
    with _one_at_a_time:
        loaded = sys.modules.get("etcd3.etcdrpc")
        if loaded is not None and hasattr(loaded, "KVStub"):
            return loaded
        with while_importing():
            return _import(_package_directory())


def _package_directory() -> Path:
    spec = importlib.util.find_spec("etcd3")
    if spec is None or not spec.submodule_search_locations:
        raise UsageError("the package etcd3 is not installed: pip install etcd3==0.12.0")
    return Path(next(iter(spec.submodule_search_locations)))


def _import(package: Path) -> Any:
    sources = {stem: package / "etcdrpc" / f"{stem}_pb2.py" for stem in _STEMS}
    descriptors = {stem: _serialized_descriptor(path) for stem, path in sources.items()}
    seeded: list[str] = []
    try:
        if None not in descriptors.values():  # else it is another release, whose own modules may import
            for module in _modules({stem: raw for stem, raw in descriptors.items() if raw is not None}):
                sys.modules[module.__name__] = module
                seeded.append(module.__name__)
            seeded.append("etcd3.etcdrpc")
            return _import_stubs(package)
        importlib.import_module("etcd3")
        return importlib.import_module("etcd3.etcdrpc")
    except Exception as error:
        for name in seeded:
            sys.modules.pop(name, None)
        raise UsageError(
            f"the package etcd3 at {package} cannot be imported ({error}): pip install etcd3==0.12.0"
        ) from error


def _import_stubs(package: Path) -> ModuleType:
    """Import ``etcd3.etcdrpc`` without ``etcd3``: its client is not used, and each rank would open its files."""
    spec = importlib.util.spec_from_file_location("etcd3.etcdrpc", package / "etcdrpc" / "__init__.py")
    assert spec is not None
    assert spec.loader is not None
    module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    vars(module).update({f"{stem}_pb2": sys.modules[f"{spec.name}.{stem}_pb2"] for stem in _STEMS})
    spec.loader.exec_module(module)
    return module


def _serialized_descriptor(source: Path) -> bytes | None:
    """Find the argument ``serialized_pb`` of the call of ``FileDescriptor``. The source is not executed."""
    try:
        found = _SERIALIZED.search(source.read_text(encoding="utf-8"))
        return _literal(ast.parse(found[1], mode="eval").body) if found else None
    except (OSError, SyntaxError):
        return None


def _literal(node: ast.expr) -> bytes | None:
    if isinstance(node, ast.Call) and len(node.args) == 1:  # _b('...') holds bytes as Latin-1 text
        node = node.args[0]
    if not isinstance(node, ast.Constant):
        return None
    value = node.value
    if isinstance(value, str):
        return value.encode("latin-1")
    return value if isinstance(value, bytes) else None


def _modules(descriptors: dict[str, bytes]) -> list[ModuleType]:
    from google.protobuf import descriptor_pool

    pool = descriptor_pool.DescriptorPool()
    modules = []
    for stem, raw in descriptors.items():
        pool.AddSerializedFile(raw)
        modules.append(_module(f"etcd3.etcdrpc.{stem}_pb2", pool, pool.FindFileByName(f"{stem}.proto")))
    return modules


def _module(name: str, pool: Any, file: Any) -> ModuleType:
    from google.protobuf import message_factory
    from google.protobuf.internal import enum_type_wrapper

    message_class: Any = getattr(message_factory, "GetMessageClass", None)
    if message_class is None:  # before protobuf 4.22
        message_class = message_factory.MessageFactory(pool).GetPrototype
    module = ModuleType(name, "Replaces the generated module of the same name.")
    contents: dict[str, Any] = {"DESCRIPTOR": file}
    for message, descriptor in file.message_types_by_name.items():
        contents[message] = message_class(descriptor)
    for enum, descriptor in file.enum_types_by_name.items():
        contents[enum] = enum_type_wrapper.EnumTypeWrapper(descriptor)
        contents.update({value.name: value.number for value in descriptor.values})
    vars(module).update(contents)
    return module
