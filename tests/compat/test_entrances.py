"""The program starts as a module, and stored fingerprints know its readers."""

import subprocess
import sys


def test_the_package_starts_the_program():
    words = [sys.executable, "-X", "importtime", "-m", "medvid", "--help"]
    done = subprocess.run(words, capture_output=True, text=True, check=True)
    assert done.stdout.startswith("usage: medvid-run")
    assert not {"torch", "numpy", "av"} & {line.rpartition("|")[2].strip() for line in done.stderr.splitlines()}


def test_readers_of_the_program_count_as_our_own():
    """Stored fingerprints name them without their package, and they may run in any thread."""
    from medvid.media import video
    from medvid.system.background.readers import thread_safe
    from medvid.system.hashes import get_stable_reader_name

    assert get_stable_reader_name("medvid.testing.scenes:read_video") == "read_video"
    assert get_stable_reader_name("medvid_core.testing.samples:read_video") == "read_video"
    assert thread_safe(video)
