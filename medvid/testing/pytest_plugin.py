"""The pytest options ``--medvid-…``. Every pytest run loads this module, so its imports are deferred."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from medvid.testing.subject import PluginUnderTest

SUBJECT: pytest.StashKey[PluginUnderTest] = pytest.StashKey()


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
    """Select the conformance tests for the distribution's components, unless test files were named."""
    distribution = config.getoption("--medvid-plugin", default=None)
    data = config.getoption("--medvid-data", default=None)
    if data and not Path(data).exists():
        raise pytest.UsageError(f"--medvid-data: there is no {data}.")
    if not distribution:
        return
    from medvid.testing import subject, worker
    from medvid_core.errors import PluginError

    try:
        config.stash[SUBJECT] = subject.find_plugin(distribution)
    except PluginError as error:
        raise pytest.UsageError(str(error)) from error
    config.pluginmanager.register(worker, "medvid-conformance-worker")
    if config.args_source is not pytest.Config.ArgsSource.ARGS:
        checks = config.stash[SUBJECT].checks()
        config.args = [str(subject.CONFORMANCE_FOLDER)]  # the folder, so that tests are named after their file
        for path in checks:
            config.addinivalue_line("python_files", str(path))


def pytest_report_header(config: pytest.Config) -> str | None:
    """Name the plugin under test in the report's header."""
    return config.stash[SUBJECT].describe() if SUBJECT in config.stash else None
