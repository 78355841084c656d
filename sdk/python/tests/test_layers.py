"""The modules of durable steps import in one direction."""

import ast
from importlib.util import resolve_name
from pathlib import Path

import wharf

SOURCE = Path(wharf.__file__).parent
MODULES = {
    ".".join(path.relative_to(SOURCE.parent).with_suffix("").parts).removesuffix(".__init__"): path
    for path in SOURCE.rglob("*.py")
}


def imports(module):
    """Includes the imports in functions and under `TYPE_CHECKING`."""
    path = MODULES[module]
    package = module if path.name == "__init__.py" else module.rpartition(".")[0]
    for node in ast.walk(ast.parse(path.read_bytes())):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = resolve_name("." * node.level + (node.module or ""), package)
            yield from (name if (name := f"{base}.{alias.name}") in MODULES else base for alias in node.names)


def test_no_module_of_steps_is_part_of_an_import_cycle():
    graph = {module: MODULES.keys() & imports(module) for module in MODULES}
    steps = [module for module in graph if module.startswith("wharf._worker.steps.")]
    assert steps
    for start in steps:
        paths, seen = [[start]], set()
        for path in paths:
            assert start not in graph[path[-1]], " imports ".join([*path, start])
            paths += [[*path, module] for module in graph[path[-1]] - seen]
            seen |= graph[path[-1]]
