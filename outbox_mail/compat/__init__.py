"""Keeps the module paths and top-level names of earlier releases importable, as listed in ``aliases.txt``.

The table is read only after a normal import or attribute lookup has failed. Public names resolve silently; all others
emit a ``DeprecationWarning``. Renamed fields of public classes are declared with ``keep_old_field_names()``.
"""

from __future__ import annotations

import inspect
import sys
import warnings
from collections.abc import Callable, Sequence
from functools import cache, partial, wraps
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import find_spec
from operator import attrgetter
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any, Final, NamedTuple, TypeVar

_SERVICE_PREFIX: Final = "outbox_mail.service."
_root_packages: Final[set[str]] = set()

_Class = TypeVar("_Class", bound=type[Any])


class Alias(NamedTuple):
    """A mapping from an old import path (``module`` or ``module:name``) to its replacement."""

    old: str
    new: str
    is_public: bool


def install_aliases(package: str) -> None:
    """Make the old module paths and names in a package importable. Call this at the end of its ``__init__.py``."""
    if "." in package:
        return  # Already covered by its root package.
    if not _root_packages:
        sys.meta_path.append(_AliasFinder())
    _root_packages.add(package)
    _install_alias_getattr(sys.modules[package])


def keep_old_field_names(**new_names: str) -> Callable[[_Class], _Class]:
    """Return a decorator that keeps a frozen dataclass's renamed fields usable under their old names.

    Each ``old="new"`` argument adds a read-only attribute and a constructor keyword. The old keyword takes precedence,
    because ``dataclasses.replace()`` also passes the current value under the new name.
    """

    def decorate(cls: _Class) -> _Class:
        initialize = cls.__init__

        @wraps(initialize)
        def initialize_with_old_names(self: object, /, *args: Any, **kwargs: Any) -> None:
            for old, new in new_names.items():
                if old in kwargs:
                    kwargs[new] = kwargs.pop(old)
            initialize(self, *args, **kwargs)

        signature = inspect.signature(initialize)
        parameters = list(signature.parameters.values())
        for old, new in new_names.items():
            parameters.append(signature.parameters[new].replace(name=old, kind=inspect.Parameter.KEYWORD_ONLY))
            setattr(cls, old, property(attrgetter(new), doc=f"An alias of ``{new}``."))
        vars(initialize_with_old_names)["__signature__"] = signature.replace(parameters=parameters)
        cls.__init__ = initialize_with_old_names
        return cls

    return decorate


@cache
def read_import_aliases() -> dict[str, Alias]:
    """Return the aliases in ``aliases.txt``, keyed by old module path or ``module:name``."""
    aliases = {}
    for line in Path(__file__).with_name("aliases.txt").read_text(encoding="utf-8").splitlines():
        if not line or line.startswith("#"):
            continue
        module, *entries = line.split()
        for entry in entries:
            old, _, new = entry.removesuffix("!").rpartition("=")
            if old:
                old, new = f"{module}:{old}", new if ":" in new else f"{module}:{new}"
            alias = Alias(old or module, new, entry.endswith("!"))
            aliases[alias.old] = alias
    return aliases


def _find_alias(old: str) -> Alias | None:
    alias = read_import_aliases().get(old.removeprefix(_SERVICE_PREFIX))
    if alias and alias.old != old and not alias.new.startswith("outbox_mail."):
        return Alias(old, _SERVICE_PREFIX + alias.new, alias.is_public)
    return alias


def _warn_if_deprecated(alias: Alias) -> None:
    if alias.is_public:
        return
    frame, level = sys._getframe(), 1  # noqa: SLF001
    while frame.f_back and frame.f_globals.get("__name__", "").startswith((__name__, "importlib")):
        # The warnings module does not count the import system's frozen frames.
        level += "importlib._bootstrap" not in frame.f_code.co_filename
        frame = frame.f_back
    message = f"{alias.old} is deprecated; use {alias.new}".replace(":", ".")
    warnings.warn(message, DeprecationWarning, stacklevel=level)


class _AliasFinder:
    """An import finder for modules that have moved. It runs only after the standard finders have failed."""

    def find_spec(self, name: str, _path: Sequence[str] | None, _target: ModuleType | None = None) -> ModuleSpec | None:
        # An application's own ``tasks`` or ``relay`` is never registered.
        if name.partition(".")[0] not in _root_packages or not (alias := _find_alias(name)):
            return None
        spec = find_spec(alias.new)
        if spec is None or spec.origin is None:
            return None
        is_package = spec.submodule_search_locations is not None
        return ModuleSpec(name, _AliasLoader(alias, spec.origin), origin=spec.origin, is_package=is_package)


class _AliasLoader(SourceFileLoader):
    """An import loader that makes an old module path refer to the same module object as the new path."""

    def __init__(self, alias: Alias, path: str) -> None:
        super().__init__(alias.new, path)
        self._alias = alias

    def exec_module(self, module: ModuleType) -> None:
        _warn_if_deprecated(self._alias)
        # An old package stays empty: with the new package's search path, its submodules would be loaded twice.
        if not hasattr(module, "__path__"):
            sys.modules[self._alias.old] = import_module(self._alias.new)

    def get_code(self, _fullname: str) -> CodeType | None:
        """Return the code of the module at its new path, so that ``python -m`` works with the old path."""
        return super().get_code(self._alias.new)


class _AliasAwarePackage(ModuleType):
    """A module subclass for packages that keeps renamed attributes available under their old names.

    It adds a ``__getattr__`` to each imported submodule. Unlike a custom loader, this works with pytest's import
    hook.
    """

    def __setattr__(self, name: str, value: object) -> None:
        path = f"{self.__name__}.{name}"
        if isinstance(value, ModuleType) and sys.modules.get(path) is value:
            if value.__name__ != path:
                return  # An old module path must not replace an exported function of the same name.
            _install_alias_getattr(value)
        super().__setattr__(name, value)

    def __reduce__(self) -> tuple[Callable[[str], ModuleType], tuple[str]]:
        """Pickle the package as a reference to its import name, as cloudpickle does for plain modules."""
        return import_module, (self.__name__,)


def _install_alias_getattr(module: ModuleType) -> None:
    namespace = vars(module)
    own_getattr = namespace.get("__getattr__")
    if getattr(own_getattr, "func", None) is _resolve_renamed_attribute:
        return
    namespace["__getattr__"] = partial(_resolve_renamed_attribute, module, own_getattr)
    if "__path__" in namespace:
        module.__class__ = _AliasAwarePackage
        # Cover the submodules that the package's ``__init__`` has already imported.
        prefix = f"{module.__name__}."
        for name, submodule in sys.modules.copy().items():
            if name.startswith(prefix) and isinstance(submodule, ModuleType):
                _install_alias_getattr(submodule)


def _resolve_renamed_attribute(module: ModuleType, own_getattr: Callable[[str], object] | None, name: str) -> object:
    path = f"{module.__name__}.{name}"
    search_path = vars(module).get("__path__", ())
    # ``from package import submodule`` looks up the attribute first. Avoid reading the alias table for that.
    if not name.startswith("_") and not PathFinder.find_spec(path, search_path):
        if alias := _find_alias(f"{module.__name__}:{name}"):
            _warn_if_deprecated(alias)
            new_module, _, new_name = alias.new.partition(":")
            return getattr(import_module(new_module), new_name)
        if _find_alias(path):
            return import_module(path)
        if alias := _find_alias(module.__name__):
            # This package replaced a module of the same name.
            value = getattr(import_module(alias.new), name)
            _warn_if_deprecated(Alias(path, f"{alias.new}:{name}", alias.is_public))
            return value
    if own_getattr:
        return own_getattr(name)
    raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}", name=name, obj=module)
