"""The options ``--medvid-…`` of pytest. Loaded in every pytest run, so it imports nothing until it is asked to."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from medvid.testing.subject import Subject

SUBJECT: pytest.StashKey[Subject] = pytest.StashKey()


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the options."""
    group = parser.getgroup("medvid")
    group.addoption(
        "--medvid-plugin",
        metavar="DISTRIBUTION",
        help="check that an installed medvid plugin keeps its promises; without further arguments, that alone",
    )
    group.addoption("--medvid-data", metavar="PATH", help="data on which to check data sets that read files")


def pytest_configure(config: pytest.Config) -> None:
    """Choose the checks for what the distribution offers, unless files were named."""
    distribution = config.getoption("--medvid-plugin", default=None)
    if (data := config.getoption("--medvid-data", default=None)) and not Path(data).exists():
        raise pytest.UsageError(f"--medvid-data: there is no {data}.")
    if not distribution:
        return
    from medvid.testing import subject, worker
    from medvid_core.errors import PluginError

    try:
        config.stash[SUBJECT] = subject.find(distribution)
    except PluginError as error:
        raise pytest.UsageError(str(error)) from error
    config.pluginmanager.register(worker, "medvid-conformance-worker")
    if config.args_source is not pytest.Config.ArgsSource.ARGS:
        checks = config.stash[SUBJECT].checks()
        config.args = [str(subject.CHECKS)]  # the folder, so that tests are named after their file
        for path in checks:
            config.addinivalue_line("python_files", str(path))


def pytest_report_header(config: pytest.Config) -> str | None:
    """Say what is checked."""
    return config.stash[SUBJECT].describe() if SUBJECT in config.stash else None
