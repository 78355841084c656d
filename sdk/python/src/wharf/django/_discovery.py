"""Finds Django's tasks, in the same way in a worker and in the children of its pool."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Collection
from types import ModuleType
from typing import TYPE_CHECKING

import django
from django.apps import apps
from django.conf import settings
from django.tasks import Task
from django.utils.module_loading import autodiscover_modules, module_has_submodule

if TYPE_CHECKING:
    from ._results import AnyTask


def import_project(modules: Collection[str] = ()) -> None:
    """Imports what a web process would, so that the same signal receivers are connected too, and then `modules`."""
    if not apps.ready:
        django.setup()
    if isinstance(urls := getattr(settings, "ROOT_URLCONF", None), str):
        importlib.import_module(urls)
    autodiscover_modules("tasks")
    if (project := sys.modules.get(project_name())) and module_has_submodule(project, "tasks"):
        importlib.import_module(f"{project_name()}.tasks")
    for module in modules:
        importlib.import_module(module)


def imported_tasks() -> list[AnyTask]:
    """Django has no registry, but its tasks are at module level. `isinstance` would evaluate lazy objects."""
    modules = [module for module in list(sys.modules.values()) if type(module) is ModuleType]
    return [value for module in modules for value in list(vars(module).values()) if issubclass(type(value), Task)]


def imported_task(path: str) -> AnyTask | None:
    module, _, name = path.rpartition(".")
    task = getattr(sys.modules.get(module), "__dict__", {}).get(name)
    return task if issubclass(type(task), Task) else None


def project_name() -> str:
    return (settings.SETTINGS_MODULE or "").partition(".")[0]


def find_task(path: str) -> AnyTask | None:
    """A package names its task, but must not make a worker import or call whatever its submitter likes."""
    module, _, name = path.rpartition(".")
    if module not in sys.modules:
        roots = [config.name for config in apps.get_app_configs()]
        roots += [project_name()] if project_name() else []
        if "__main__" in module or not any(f"{module}.".startswith(f"{root}.") for root in roots):
            return None
    try:
        task = getattr(importlib.import_module(module), name, None)
    except ModuleNotFoundError as error:
        if not f"{module}.".startswith(f"{error.name}."):
            raise
        return None
    return task if isinstance(task, Task) else None
