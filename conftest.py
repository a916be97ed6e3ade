"""All tests, and the commands they start, use a pseudonym key of their own: never the user's."""

import tempfile
from pathlib import Path

import pytest


def pytest_configure(config):
    folder, patch = tempfile.TemporaryDirectory(prefix="medvid-key-"), pytest.MonkeyPatch()
    key = Path(folder.name, "key")
    key.write_text("0b" * 32)
    patch.setenv("MEDVID_KEY_FILE", str(key))
    config.add_cleanup(folder.cleanup)
    config.add_cleanup(patch.undo)


@pytest.fixture
def change_key(monkeypatch, tmp_path_factory):
    """Switch to another key, as on a colleague's machine."""

    def change(digits="c3"):
        key = tmp_path_factory.mktemp("key") / "key"
        key.write_text(digits * 32)
        monkeypatch.setenv("MEDVID_KEY_FILE", str(key))

    return change
