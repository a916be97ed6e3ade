"""Collect what a layout leaves out or wants to say while it lists its cases, and make the index."""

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
from medvid_core.errors import DataError, few
from medvid_core.remarks import Note, Remark, has_code
from medvid_core.specs import OutputSpec
from medvid_standard.datasets.divided_cases import divide_case
from medvid_standard.datasets.folders import list_files
from medvid_standard.datasets.recordings import drop_other_streams

BESIDE_CINE = Remark(
    "note",
    "DICOM files next to the cine that belong to no cine, such as localisers or damaged files, are not used",
    code="beside_cine",
)


@dataclass
class Listing:
    """All that a layout finds out beside its cases.

    Attributes:
        root: the folder or file of the data.
        layout: what is expected there, in words for error messages.
        skipped: name of each clip that cannot be used → the reason.
        unwanted: name of each sound clip that is left out on purpose → the reason.
        unannotated: those of both kinds that only lack annotation.
        left_out: see `Index`, as for ``notes`` and ``paths``.
    """

    root: Path
    layout: str
    skipped: dict[str, str] = field(default_factory=dict)
    unwanted: dict[str, str] = field(default_factory=dict)
    unannotated: set[str] = field(default_factory=set)
    left_out: dict[str, str] = field(default_factory=dict)
    notes: list[Note] = field(default_factory=list)
    paths: dict[str, str] = field(default_factory=dict)

    def inform(self, text: str) -> None:
        """Add a note that needs no action."""
        self.notes.append(Remark("note", text))

    def skip_unannotated(self, name: str, reason: str) -> None:
        """Leave out a clip that only lacks annotation."""
        self.skipped[name] = reason
        self.unannotated.add(name)

    @contextmanager
    def skipping(self, name: str) -> Iterator[None]:
        """Leave out a clip if the block that reads it raises a `DataError`."""
        try:
            yield
        except UnannotatedError as error:
            self.skip_unannotated(name, str(error))
        except DataError as error:
            self.skipped[name] = str(error)

    def list_frames(self, name: str, folder: Path, masks: Path | None = None) -> list[Path]:
        """Return the pictures of a clip; none if it is skipped.

        It is skipped without pictures and, unless these are new data, without the folder of its ``masks``.
        """
        frames = drop_other_streams(list_files(folder, SUFFIXES))
        if not frames:
            self.skipped[name] = "the folder holds no images"
        elif masks and not masks.is_dir() and not NewData.get_current():
            self.skip_unannotated(name, f"it has no masks: there is no folder {masks}")
            return []
        return frames

    def divide(self, cases: Iterable[Case]) -> list[Case]:
        """Return a case for each recording in the folders of these. One whose frames have no clear order is skipped."""
        divided = []
        for case in cases:
            with self.skipping(case.case_id):
                divided += divide_case(case)
        return divided

    def make_index(self, cases: Iterable[Case], outputs: Iterable[OutputSpec] = ()) -> Index:
        """Return the index of these cases, see `divide`. DataError: none can be used, or two share a name."""
        usable = self.divide(cases)
        if not usable:
            why = summarise_failures(self.skipped | self.unwanted) or "Nothing there looks like one"
            raise DataError(f"No usable clip in {self.root}. {why}. Expected: {self.layout}.")
        if twice := [name for name, count in Counter(case.case_id for case in usable).items() if count > 1]:
            raise DataError(
                f"{self.root}: the case name {', '.join(map(repr, twice[:3]))} stands for more than one clip. "
                "Case names must be unique over the whole data set: rename the folders, files or case_id values."
            )
        # Files about which a remark speaks need no second one that calls them unread.
        cines = (case.streams["video"] for case in usable if has_code(case.notes, BESIDE_CINE.code))
        explained = [*self.unwanted, *(str(Path(cine.paths[0]).parent) for cine in cines)]
        return Index(
            cases=tuple(usable),
            outputs=tuple(outputs),
            skipped=self.skipped,
            unannotated=frozenset(self.unannotated & self.skipped.keys()),
            left_out=self.left_out | dict.fromkeys(explained, ""),
            notes=(*self._describe_unwanted(), *self.notes),
            paths=self.paths,
        )

    def _describe_unwanted(self) -> Iterator[Remark]:
        for reason in merge_remarks((name, [text]) for name, text in self.unwanted.items()):
            text = f"{counted(len(reason.cases), 'clip')} left out, as {reason.text}: {few(reason.cases)}"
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
    """Check the cases as a whole.

    Args:
        cases: those that can be used.
        outputs: what there is to predict.
        skipped: name of each clip that cannot be used → the reason.
        root: folder or file, for error texts.
        layout: what was expected there.
        unwanted: name of each sound clip that is left out on purpose → the reason.
        left_out: other files that are not read; see `Index.left_out`.

    Raises:
        DataError: if there is none, or two share a name.
    """
    listing = Listing(root, layout, dict(skipped), dict(unwanted or {}), left_out=dict(left_out or {}))
    return listing.make_index(cases, outputs)
