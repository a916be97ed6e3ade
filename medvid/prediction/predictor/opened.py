"""`Videos`: the inputs that `Predictor.open` has found, and the steps that a command takes with them.

    videos = predictor.open(folder).by_study()       # one case per study, if the model pools a study's videos
    for case in videos:                              # iterating runs the model's preprocessor, if it has one
        ...
    videos.write_folders(out, "explanation", write)  # or: one folder of results per case

A *case* is one video, or a study whose videos are in ``case.clips``. It is *prepared* once it is preprocessed.
`VideoListing.cases` pairs each case with the name of its folder of results.
"""

import copy
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from medvid.cohort.notes import collect_case_notes
from medvid.cohort.recordings import video_fingerprint
from medvid.faults import raise_if_cases_failed
from medvid.media.formats import collect_format_notes
from medvid.own.fingerprints.model_files import fingerprint_model
from medvid.prediction.case_folders import CaseFolders, describe_provenance
from medvid.prediction.frame_rates import note_frame_rate_mismatch
from medvid.prediction.pipeline import subsample_and_normalise
from medvid.prediction.prompts import PromptReader, Prompts
from medvid.prediction.studies import (
    describe_pooling,
    merge_into_studies,
    use_pooling,
    warn_of_other_views,
)
from medvid.prediction.videos import VideoListing
from medvid.prediction.windows import Windows
from medvid.runs.model_warnings import describe_prediction_unit
from medvid.settings.parsing import GivenSettings, to_overrides
from medvid.system.file_names import make_safe_names
from medvid_core.caller import spell_option
from medvid_core.data.cases import Batch, Case
from medvid_core.errors import ConfigError
from medvid_core.specs import load_module
from medvid_core.tasks import find_mask_output

if TYPE_CHECKING:
    from medvid.prediction.predictor import Predictor


@dataclass(frozen=True, eq=False)
class Videos:
    """Videos that `Predictor.open` has found. Iterating prepares them, and yields each as a `Case`.

    Attributes:
        predictor: the predictor that opened them.
        listing: the videos before any preprocessing, with the plan for reading them.
        study_notes: the notes from `by_study`.
    """

    predictor: Predictor
    listing: VideoListing
    study_notes: tuple[str, ...] = ()

    @property
    def found(self) -> list[Case]:
        """The videos before any preparation: for their names and files, not for the model."""
        return [case for case, _ in self.listing.cases]

    @property
    def windows(self) -> Windows:
        """How the videos are cut and read."""
        return self.listing.windows

    @property
    def notes(self) -> list[str]:
        """What a user should know about the predictions for these videos."""
        frame_rate_notes = note_frame_rate_mismatch(self.predictor.info, self.found, self.windows.clip.adapt)
        return [*self.study_notes, *self.predictor.notes(), *frame_rate_notes]

    def __iter__(self) -> Iterator[Case]:
        """Yield the prepared videos. Raises `DataError` at the end if some could not be read."""
        prepared = self.prepare(self.listing)
        yield from (case for case, _ in prepared.cases)
        raise_if_cases_failed(prepared.errors)

    def batches(self, case: Case) -> Iterator[Batch]:
        """Yield the windows of a prepared video in order, as batches on the model's device."""
        recording = subsample_and_normalise(self.predictor.info, case.videos[0], self.windows)
        for _, samples in recording.windows.batches(recording.video):
            yield recording.windows.upload(samples)

    def by_study(self, settings: GivenSettings = ()) -> Videos:
        """Group the videos into one case per study, if the model or the settings ``study.KEY=VALUE`` require that.

        The result has a separate predictor, so the caller's model keeps its pooling.
        """
        videos = self.found
        trained_pooling = self.predictor.info.pooling
        # `use_pooling` changes the metadata of the model that it is given, so it gets a shallow copy.
        predictor = self.predictor._with_model(copy.copy(self.predictor.model))
        pooling = use_pooling(predictor.model, videos, to_overrides(settings))
        notes = (
            *describe_pooling(videos, pooling),
            *warn_of_other_views(trained_pooling, merge_into_studies(videos, pooling)),
        )
        if not pooling:
            has_study_ids = any(case.study_id for case in videos)
            if trained_pooling and not has_study_ids:
                notes += (
                    "There is one prediction per video: for one per study, give a table with the column study_id.",
                )
            return Videos(predictor, self.listing, notes)
        fingerprinted_videos = [replace(case, recording=video_fingerprint(case)) for case in videos]
        studies = merge_into_studies(fingerprinted_videos, pooling)
        folder_names = make_safe_names([study.case_id for study in studies])
        named_studies = list(zip(studies, folder_names, strict=True))
        return Videos(predictor, replace(self.listing, cases=named_studies), notes)

    def read_prompts(self, file: Path | str) -> Mapping[str, Prompts]:
        """Read a file of prompts, and return them by case id.

        Raises:
            ConfigError: the model takes no prompts.
            DataError: the file cannot be used.
        """
        info = self.predictor.info
        output = find_mask_output(info.outputs)
        module = info.spec.prompts
        if output is None or not module:
            raise ConfigError(
                f"{info.name} takes no prompts: leave {spell_option('prompts')} out, or choose a model that does."
            )
        return cast(PromptReader, load_module(module)).read(Path(file), self.found, output)

    def write_folders(
        self, out: Path | str, what: str, write: Callable[[Case, Path], None], /, **settings: Any
    ) -> list[Path]:
        """Write one folder per video, sharded over the processes. A repeated command resumes where it was stopped.

        Args:
            out: the parent of the folders.
            what: what messages call the contents of one folder, such as ``explanation``.
            write: fills the empty folder of a prepared video; a `DataError` skips only that video.
            settings: everything besides the model and the video that affects the results, as plain JSON values.

        Returns:
            The folders that this process wrote.

        Raises:
            DataError: ``out`` holds other results for these videos; or, at the end, some cannot be read.
        """
        predictor = self.predictor
        folders = self.folders(out, what, settings)
        remaining = folders.find_remaining(predictor.accelerator)
        has_studies = any(case.clips for case in self.found)
        # The notes say what one prediction covers. An empty unit stands for studies, as the model pools them.
        prediction_unit = "" if has_studies else describe_prediction_unit(pooling={})
        predictor.announce(prediction_unit, uses_thresholds=False)
        written, unreadable = folders.write(self.prepare(remaining), predictor.accelerator, predictor.progress, write)
        raise_if_cases_failed(unreadable)
        return written

    def folders(self, out: Path | str, result_kind: str, settings: Mapping[str, Any]) -> CaseFolders:
        """Return the `CaseFolders` behind `write_folders`, for a command that needs control over each step."""
        model = self.predictor.model
        return CaseFolders(
            Path(out), result_kind, describe_provenance(model, **settings), self.listing, fingerprint_model(model)
        )

    def prepare(self, selection: VideoListing) -> VideoListing:
        """Run the model's preprocessor, if any, on some of the videos. Raises `DataError` if it rejects all."""
        if not selection.cases:
            return selection
        predictor = self.predictor
        videos = [video for case, _ in selection.cases for video in case.videos]
        predictor.say(
            "note",
            [*selection.notes, *collect_case_notes(videos), *collect_format_notes(videos, self.windows.clip.black_out)],
        )
        if selection.preparation is None:
            return selection
        result = selection.preparation.prepare(
            videos, self.windows.clips.cache, predictor.accelerator, predictor.progress
        )
        for line in result.format_lines():
            predictor.progress.say(line, "once")
        # Put the preprocessed videos back into their cases. A case whose videos were all rejected is dropped.
        prepared_cases = []
        for case, name in selection.cases:
            prepared_videos = result.select(case.videos)
            if prepared_videos:
                prepared_cases.append((_replace_with_prepared(case, prepared_videos), name))
        return replace(selection, cases=prepared_cases, errors={**selection.errors, **result.skipped})


def _replace_with_prepared(case: Case, prepared_videos: Sequence[Case]) -> Case:
    """Return a study with its preprocessed videos, or the preprocessed version of a single video."""
    return replace(case, clips=tuple(prepared_videos)) if case.clips else prepared_videos[0]
