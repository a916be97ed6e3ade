"""Build the `Index` of a data set, and collect the clips that were skipped and the notes for the user.

A *layout* is a module that lists the cases of one folder structure. It typically uses a `Listing` like this:

```python
listing = Listing(root, LAYOUT)
cases = []
for path in paths:
    with listing.skip_on_error(path.stem):  # an unreadable clip is reported, and does not stop the listing
        cases.append(read_case(path))
return listing.make_index(cases, outputs)
```
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from medvid.cohort.new_data import NewData
from medvid.cohort.notes import UNANNOTATED, UnannotatedError
from medvid.faults import summarise_failures
from medvid.formatting import counted
from medvid.media.frames import SUFFIXES
from medvid.remarks import merge_remarks
from medvid_core.data.cases import Case, Index
from medvid_core.errors import DataError, join_truncated
from medvid_core.remarks import Note, Remark, has_code
from medvid_core.specs import OutputSpec
from medvid_standard.datasets.auxiliary_streams import drop_other_streams
from medvid_standard.datasets.divided_cases import divide_case
from medvid_standard.datasets.folders import list_files

BESIDE_CINE = Remark(
    "note",
    "DICOM files next to the cine that belong to no cine, such as localisers or damaged files, are not used.",
    code="beside_cine",
)


@dataclass
class Listing:
    """A builder of an `Index`, which collects skipped clips and notes while a layout lists its cases.

    Attributes:
        root: the folder or file of the data.
        layout: a description of the expected content, for error messages.
        skipped: name of each clip that cannot be used → the reason.
        excluded: name of each valid clip that is excluded on purpose → the reason.
        unannotated: the skipped or excluded clips that only lack annotation.
        unread_files: files or patterns that are deliberately not read → the reason, if any. See `Index.left_out`.
        notes: messages for the user about the whole data set.
        real_paths: pseudonym of a clip → its real path.
    """

    root: Path
    layout: str
    skipped: dict[str, str] = field(default_factory=dict)
    excluded: dict[str, str] = field(default_factory=dict)
    unannotated: set[str] = field(default_factory=set)
    unread_files: dict[str, str] = field(default_factory=dict)
    notes: list[Note] = field(default_factory=list)
    real_paths: dict[str, str] = field(default_factory=dict)

    def inform(self, text: str) -> None:
        """Add a note that needs no action."""
        self.notes.append(Remark("note", text))

    def skip_unannotated(self, name: str, reason: str) -> None:
        """Skip a clip that only lacks annotation."""
        self.skipped[name] = reason
        self.unannotated.add(name)

    @contextmanager
    def skip_on_error(self, name: str) -> Iterator[None]:
        """Record a clip as skipped if the ``with`` block that reads it raises a `DataError`."""
        try:
            yield
        except UnannotatedError as error:
            self.skip_unannotated(name, str(error))
        except DataError as error:
            self.skipped[name] = str(error)

    def list_frames(self, name: str, folder: Path, masks: Path | None = None) -> list[Path]:
        """Return the frame files of a clip; an empty list if it is skipped.

        A clip is skipped if it has no images, or if the folder ``masks`` is missing. New data for a trained model need
        no masks.
        """
        frames = drop_other_streams(list_files(folder, SUFFIXES))
        if not frames:
            self.skipped[name] = "the folder holds no images"
        elif masks and not masks.is_dir() and not NewData.get_current():
            self.skip_unannotated(name, f"it has no masks: there is no folder {masks}")
            return []
        return frames

    def divide(self, cases: Iterable[Case]) -> list[Case]:
        """Return one case per recording, see `divide_case`. A case whose frames have no clear order is skipped."""
        divided = []
        for case in cases:
            with self.skip_on_error(case.case_id):
                divided += divide_case(case)
        return divided

    def make_index(self, cases: Iterable[Case], outputs: Iterable[OutputSpec] = ()) -> Index:
        """Return the index of these cases, after `divide`.

        Raises:
            DataError: if no case is usable, or two have the same name.
        """
        usable = self.divide(cases)
        if not usable:
            reasons = summarise_failures(self.skipped | self.excluded) or "Nothing there looks like a clip"
            raise DataError(f"No usable clip in {self.root}. {reasons}. Expected: {self.layout}.")
        if duplicates := [name for name, count in Counter(case.case_id for case in usable).items() if count > 1]:
            raise DataError(
                f"{self.root}: the case name {', '.join(map(repr, duplicates[:3]))} is used for more than one clip. "
                "Case names must be unique over the whole data set: rename the folders, files or case_id values."
            )
        # Files that a note already explains must not be reported again as unread.
        cines = (case.streams["video"] for case in usable if has_code(case.notes, BESIDE_CINE.code))
        explained = [*self.excluded, *(str(Path(cine.paths[0]).parent) for cine in cines)]
        return Index(
            cases=tuple(usable),
            outputs=tuple(outputs),
            skipped=self.skipped,
            unannotated=frozenset(self.unannotated & self.skipped.keys()),
            left_out=self.unread_files | dict.fromkeys(explained, ""),
            notes=(*self._describe_unwanted(), *self.notes),
            paths=self.real_paths,
        )

    def _describe_unwanted(self) -> Iterator[Remark]:
        for reason in merge_remarks((name, [text]) for name, text in self.excluded.items()):
            count = counted(len(reason.cases), "clip")
            verb = "is" if len(reason.cases) == 1 else "are"
            text = f"{count} {verb} excluded, as {reason.text}: {join_truncated(reason.cases)}."
            yield Remark("note", text, code=UNANNOTATED if self.unannotated.issuperset(reason.cases) else "")


def make_index(
    cases: Iterable[Case],
    outputs: tuple[OutputSpec, ...],
    skipped: Mapping[str, str],
    root: Path,
    layout: str,
    unwanted: Mapping[str, str] | None = None,
    left_out: Mapping[str, str] | None = None,
) -> Index:
    """Return the index of a data set, after checking that it has usable cases with unique names.

    Args:
        cases: the usable cases.
        outputs: the prediction targets.
        skipped: name of each clip that cannot be used → the reason.
        root: folder or file, for error messages.
        layout: what was expected there.
        unwanted: name of each valid clip that is excluded on purpose → the reason.
        left_out: other files that are not read; see `Index.left_out`.

    Raises:
        DataError: if there is none, or two share a name.
    """
    listing = Listing(root, layout, dict(skipped), dict(unwanted or {}), unread_files=dict(left_out or {}))
    return listing.make_index(cases, outputs)
