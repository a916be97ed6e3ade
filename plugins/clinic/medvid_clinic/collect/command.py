"""List the cines of a hospital's DICOM export in a manifest, with pseudonyms and labels.

Beside the manifest, files.csv says what every file is and why it is or is not used. The export is only read.
"""

import argparse
from pathlib import Path

from medvid.formatting import escape_control_characters
from medvid_core.errors import ConfigError, DataError


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of ``data collect``."""
    add = parser.add_argument
    add("export", metavar="EXPORT", type=Path, help="a folder of DICOM files, with any subfolders")
    add("--out", metavar="FILE", type=Path, default=Path("manifest.csv"), help="the manifest (default: manifest.csv)")
    add("--labels", metavar="TABLE", type=Path, help="a CSV or Excel table with a row per study, patient or file")
    list_options = {
        "--on": ("KIND[=COLUMN]", "join labels on uid, accession, patient, date, study or file (default: by header)"),
        "--columns": ("[NAME=]COLUMN", "columns to copy, such as label=Diagnosis (default: those that medvid knows)"),
    }
    for option, (metavar, text) in list_options.items():
        add(option, metavar=metavar, nargs="+", action="extend", default=[], help=text)
    kinds = ("colour", "stress", "short", "other")
    add(
        "--include",
        nargs="+",
        action="extend",
        default=[],
        choices=kinds,
        help="also use these kinds of cine; other: any modality (MR is used anyway if there is no ultrasound cine)",
    )
    add("--workers", metavar="N", type=int, help="processes that read files (default: one per core, at most 8)")
    add("--overwrite", action="store_true", help="replace the manifest and files.csv, including your corrections")


def _check_arguments(arguments: argparse.Namespace, file_table: Path) -> None:
    """Reject, before hours of reading, arguments that would fail later or overwrite a file."""
    out = arguments.out
    if not arguments.export.is_dir():
        raise DataError(f"{arguments.export} is not a folder. Name the folder of the export; unpack an archive first.")
    if out.suffix.lower() != ".csv" or out.name.lower() == file_table.name or out.is_dir():
        raise ConfigError(f"--out {out} must be a CSV file other than {file_table.name}, such as manifest.csv.")
    if (arguments.on or arguments.columns) and not arguments.labels:
        raise ConfigError("--on and --columns describe a table of labels. Name it with --labels TABLE.")
    for path in (out, file_table):
        if arguments.labels and path.resolve() == arguments.labels.resolve():
            raise ConfigError(f"{path} holds the labels and would be replaced. Choose --out in another folder.")
        if path.exists() and not arguments.overwrite:
            raise DataError(f"{path} exists. Choose --out in another folder, or replace it with --overwrite.")


def run(arguments: argparse.Namespace) -> None:
    """Run ``data collect``."""
    from medvid.system.progress import Progress
    from medvid.system.workers import HostResources
    from medvid_clinic.collect import scan, studies, summary, tables
    from medvid_clinic.collect.labels import read_labels
    from medvid_clinic.collect.slices import admit_mr, find_slices
    from medvid_core.io.tables import write_rows

    root = arguments.export
    out = arguments.out
    file_table = out.parent / "files.csv"
    _check_arguments(arguments, file_table)
    labels = read_labels(arguments.labels, arguments.on, arguments.columns) if arguments.labels else None
    out.parent.mkdir(parents=True, exist_ok=True)
    workers = min(max(1, int(HostResources.detect().cores)), 8) if arguments.workers is None else arguments.workers
    with Progress() as progress:
        names = []
        for name in scan.walk(root):
            names.append(name)
            if len(names) % 20_000 == 0:
                progress.say(f"found    {len(names)} files so far")
        records = scan.scan(root, names, progress, workers)
    if not records:
        raise DataError(f"{root} holds no files. Name the folder of the export.")
    dicomdir_paths = scan.read_dicomdirs(root, records)
    tables.exclude_unusable_names(root, records)
    if "other" not in arguments.include:
        admit_mr(records)
    with Progress() as progress:
        slices = find_slices(root, records, "other" in arguments.include, progress)
    files = studies.select_files(records, arguments.include, dicomdir_paths, slices)
    rows, notes = tables.build_manifest_rows(files, root, out.parent, labels)
    write_rows(file_table, tables.build_file_rows(files), private=True)
    print(escape_control_characters("\n".join(summary.describe_counts(files, rows))))
    if not rows:
        raise DataError(f"No cine can be used; {file_table} says why. To try other options, add --overwrite.")
    write_rows(out, rows, private=True)
    columns = list(labels.label_columns) if labels else []
    lines = [
        *summary.describe_label_coverage(rows, columns),
        *(f"note     {note}" for note in (*notes, *studies.list_identity_warnings(files))),
    ]
    lines.append(f"wrote    {out} and {file_table}; their paths may name patients, so only you can read them")
    print(escape_control_characters("\n".join([*lines, *summary.suggest_next_steps(root, out, rows, columns)])))
