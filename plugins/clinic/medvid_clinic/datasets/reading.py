"""Open the videos of a data set, of which some may be missing or damaged."""

import os
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from medvid.system.progress import Progress
from medvid_core.data.cases import Case
from medvid_core.data.readers.formats import get_format_spec
from medvid_standard.datasets import Listing, list_files


def find_videos(folder: Path) -> dict[str, Path]:
    """Return the video files of a folder by their names without suffix; empty if the folder does not exist."""
    return (
        {path.stem: path for path in list_files(folder, get_format_spec("video").suffixes)} if folder.is_dir() else {}
    )


def open_cases(names: Sequence[str], make_case: Callable[[str], Case], listing: Listing) -> list[Case]:
    """Make a case of each name, several at a time. Those that cannot be read are skipped."""
    cases = []
    pool = ThreadPoolExecutor()
    try:
        with Progress(enabled=os.environ.get("RANK", "0") == "0") as progress:
            for name, future in progress.track(
                [(name, pool.submit(make_case, name)) for name in names], "opening videos"
            ):
                with listing.skip_on_error(name):
                    cases.append(future.result())
    finally:
        pool.shutdown(cancel_futures=True)
    return cases
