"""Keeps programs working that were written for earlier releases. `aliases.py` lists all that this package restores."""

import sys
from collections.abc import Callable, Mapping
from functools import cache, partial, wraps
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from pkgutil import resolve_name
from types import ModuleType
from typing import Any

from gwm_model.released.aliases import ARGUMENTS, MODULES, NAMES, PACKAGES


def add_former_modules(package: str) -> None:
    """Lets a package's modules be imported under their former names, and with the names that they have had."""
    sys.meta_path.insert(0, _FormerModules(package))


@cache
def add_former_names(module: str) -> None:
    """Gives a module the names, methods and keyword arguments that it has had."""
    own = vars(sys.modules[module])
    names = {old: new if ":" in new else f"{module}:{new}" for old, new in NAMES.get(module, {}).items()}

    def former_name(name: str) -> Any:
        if name not in names:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        return resolve_name(names[name])

    for name, keywords in ARGUMENTS.get(module, {}).items():
        cls, _, function = name.rpartition(".")
        owner = own[cls] if cls else sys.modules[module]
        setattr(owner, function, _with_former_keywords(getattr(owner, function), keywords))
    for name in names:
        cls, _, attribute = name.rpartition(".")
        if cls and names[name].startswith("gwm.released:"):  # which imports this module in its turn
            setattr(own[cls], attribute, _LazyMethod(names[name]))
        elif cls:
            setattr(own[cls], attribute, former_name(name))
    own.setdefault("__getattr__", former_name)


def _with_former_keywords(function: Callable[..., Any], keywords: Mapping[str, str]) -> Callable[..., Any]:
    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        renamed = {new: kwargs.pop(old) for old, new in keywords.items() if old in kwargs}
        return function(*args, **{**kwargs, **renamed})

    vars(call)["former_keywords"] = keywords
    return call


class _LazyMethod(str):
    """The `module:name` of a function, which is imported when it is first used as a method."""

    def __get__(self, instance: object, owner: type) -> Any:
        return resolve_name(self).__get__(instance, owner)


class _FormerModules(MetaPathFinder, Loader):
    """Answers the import of a package's former module with today's, and adds former names to today's modules."""

    def __init__(self, package: str) -> None:
        self._prefix = f"{package}."

    def find_spec(self, fullname: str, *where: Any) -> ModuleSpec | None:
        if not fullname.startswith(self._prefix) or fullname.endswith(".__main__"):
            return None
        has_names = fullname in NAMES or fullname in ARGUMENTS
        if has_names or (fullname in PACKAGES and self._prefix != "pipeline."):
            others = sys.meta_path[sys.meta_path.index(self) + 1 :]
            spec = next(filter(None, (finder.find_spec(fullname, *where) for finder in others)), None)
            if spec is not None and has_names:
                vars(spec.loader)["exec_module"] = partial(_run_and_add_names, spec.loader)
            return spec or ModuleSpec(fullname, None, is_package=True)
        in_gwm = fullname.replace("pipeline.", "gwm.", 1)
        today = MODULES.get(fullname) or MODULES.get(in_gwm, in_gwm)
        return ModuleSpec(fullname, self, origin=today) if today != fullname and find_spec(today) else None

    def exec_module(self, module: Any) -> None:
        sys.modules[module.__name__] = import_module(module.__spec__.origin)


def _run_and_add_names(loader: Any, module: ModuleType) -> None:
    type(loader).exec_module(loader, module)
    add_former_names(module.__name__)
