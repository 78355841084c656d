"""Selects the seeds."""

import os

import pytest

DEFAULT_SEEDS = 2
FULL_SEEDS = 4


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--full", action="store_true", help=f"run {FULL_SEEDS} seeds instead of {DEFAULT_SEEDS}")
    parser.addoption("--seed", type=int, action="append", help="run only this seed; can be repeated")


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "seed" in metafunc.fixturenames:
        option = metafunc.config.option
        first = int(os.environ.get("WHARF_SEED") or 0)
        count = FULL_SEEDS if option.full else DEFAULT_SEEDS
        metafunc.parametrize("seed", option.seed or range(first, first + count))
