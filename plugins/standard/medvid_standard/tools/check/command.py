"""Check a data set before training: read every video and mask, and show what is wrong or imbalanced.

Exit code 0: training can start; 1: something should be mended first.
"""

import argparse
import itertools
import sys
from pathlib import Path


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of ``data``."""
    parser.add_argument("action", choices=["check"], help="check")
    parser.add_argument("data", metavar="NAME|PATH", help="a data set by name, or a folder or file of your own")
    parser.add_argument("--out", metavar="DIR", type=Path, help="where to write (default: check-NAME)")
    parser.add_argument("--quick", action="store_true", help="check at most three frames and masks of each video")
    parser.add_argument("settings", metavar="key=value", nargs="*", help="dataset=NAME, dataset.KEY=VALUE")


def run(arguments: argparse.Namespace) -> None:
    """Carry out ``data check``."""
    from medvid.cohort.pseudonyms import write_paths
    from medvid.settings.datasets import require_dataset_overrides
    from medvid.system.abandoned import is_empty, remove_abandoned
    from medvid.system.file_names import make_safe_names
    from medvid.system.progress import Progress
    from medvid_core.errors import DataError
    from medvid_standard.tools.check.findings import check_data
    from medvid_standard.tools.check.page import holds_other_data, write_findings
    from medvid_standard.tools.check.summary import format_findings

    require_dataset_overrides(arguments.settings)
    data = Path(arguments.data).resolve()
    out = arguments.out or Path(*make_safe_names([f"check-{data.name}"]))
    if data in out.resolve().parents:
        raise DataError(f"{out} would lie among the data. Choose a folder elsewhere with --out.")
    remove_abandoned(out)
    if out.exists() and not (out / "check.html").exists() and (out.is_file() or not is_empty(out)):
        raise DataError(f"{out} holds something else. Choose another --out.")  # such as the cases.csv of a run
    progress = Progress()
    findings = check_data(arguments.data, arguments.settings, arguments.quick, progress)
    progress.say("\n".join(format_findings(findings)), stdout=True)
    if arguments.out is None:  # folders in different places may have the same name
        folders = (out.with_name(f"{out.name}-{number}") if number > 1 else out for number in itertools.count(1))
        out = next(folder for folder in folders if not holds_other_data(folder, findings))
    progress.say(f"wrote    {write_findings(out, findings)}")
    if findings.paths:
        progress.say(write_paths(out, findings.paths))
    if findings.problems:
        sys.exit(1)
