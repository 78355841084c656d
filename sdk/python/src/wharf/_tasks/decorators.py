"""Recognizes decorators that pass their arguments on unchanged, so that a wrong call can fail in the caller."""

from __future__ import annotations

import ast
import inspect
import textwrap
from tokenize import TokenError
from typing import Any


def keeps_signature(function: Any) -> bool:
    """Whether a function takes the same calls as the innermost one that it wraps. False if that is uncertain."""
    while hasattr(function, "__wrapped__"):
        try:
            if not _forwards(function):
                return False
        except (AttributeError, OSError, SyntaxError, TokenError, TypeError, ValueError):  # It has no usable source.
            return False
        function = function.__wrapped__
    return True


def _forwards(wrapper: Any) -> bool:
    """Matches `def wrapper(*args, **kwargs)` that calls `inner(*args, **kwargs)` and otherwise only reads the three."""
    code = wrapper.__code__
    [tree] = ast.parse(textwrap.dedent(inspect.getsource(code))).body
    if not isinstance(tree, (ast.FunctionDef, ast.AsyncFunctionDef)) or code.co_argcount or code.co_kwonlyargcount:
        return False
    if not (tree.args.vararg and tree.args.kwarg):
        return False
    args, kwargs = tree.args.vararg.arg, tree.args.kwarg.arg
    cells = zip(code.co_freevars, wrapper.__closure__ or (), strict=True)
    [inner] = [name for name, cell in cells if cell.cell_contents is wrapper.__wrapped__]
    uses = [
        parent
        for statement in tree.body
        for parent in ast.walk(statement)
        for node in ast.iter_child_nodes(parent)
        if isinstance(node, ast.Name) and node.id in (inner, args, kwargs) and not _only_reads(parent)
    ]
    return set(map(ast.unparse, uses)) == {f"{inner}(*{args}, **{kwargs})", f"*{args}", f"**{kwargs}"}


def _only_reads(use: ast.AST) -> bool:
    if isinstance(use, ast.Attribute):
        return use.attr in ("get", "items", "keys", "values", "__name__", "__qualname__", "__module__")
    if isinstance(use, ast.Subscript):
        return isinstance(use.ctx, ast.Load)
    return isinstance(use, (ast.Compare, ast.FormattedValue))
