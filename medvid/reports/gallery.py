"""The HTML page of ``predict``: every video with its overlay, numbers and remarks. Cases with warnings come first.

It is assembled only from the files that ``predict`` has written: the rows of ``predictions.csv``, and one folder per
case. A `ResultCard` holds the numbers and text of a case. A `Remark` is a message about a case or the model, and the
``cautions`` of a card are its warnings. Remarks that several cases share are merged, see `_find_shared_remarks`.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path
from urllib.parse import quote

from markupsafe import Markup
from PIL import Image

from medvid.faults import describe_failures
from medvid.formatting import counted
from medvid.remarks import merge_remarks
from medvid.reports.assessment import CURVES, render_assessment
from medvid.reports.biplane import write_biplane
from medvid.reports.card import ResultCard
from medvid.reports.playback import (
    FULL_IMAGE,
    PLAIN_POSTER,
    POSTER,
    TIMELINE,
    VIDEO,
    Player,
    make_player,
    render_playback,
)
from medvid.reports.render.draw import data_uri
from medvid.reports.render.pages import render
from medvid_core.io.files import write_text
from medvid_core.remarks import Remark

MAX_VIDEO_BYTES = 10**8
"""The total size of the videos embedded in a single-file page. Cases beyond it keep only their still images."""

_MAX_PLAYERS = 60
"""Browsers limit the players in a page. Further videos are loaded by a click."""
_MEDIA_TYPES = {".webm": "video/webm", ".mp4": "video/mp4", ".jpg": "image/jpeg", ".svg": "image/svg+xml"}
_CURVES = {
    "areas.svg": "The areas over time",
    "course.svg": "The earlier values and the forecast",
    CURVES: "The measurements over time",
}
_LINKS = {
    "segments.csv": "table of segments",
    "frames.csv": "values of each frame",
    VIDEO: "video in full size",
    FULL_IMAGE: "image in full size",
}


@dataclass(frozen=True)
class _GalleryCase:
    """What the page shows of a case.

    Attributes:
        number: its index among the rows of ``predictions.csv``.
        player: None if it has no image, or if its timelines have a player of their own.
        shape: the aspect ratio (width over height) of the player.
        is_loaded: whether its videos are loaded without a click.
        curves: the URL of each plot, by its description.
        links: the URL of each further file, by the text of its link.
    """

    number: int
    name: str
    card: ResultCard
    player: Player | None
    shape: float
    is_loaded: bool
    timelines: Markup
    curves: Mapping[str, str]
    links: Mapping[str, str]


class _MediaLocator:
    """Provides the URLs of images and videos: relative links or, for a single-file page, ``data:`` URLs."""

    def __init__(self, is_embedded: bool) -> None:
        self.is_embedded = is_embedded
        self.bytes_left = MAX_VIDEO_BYTES
        self.has_skipped_videos = False

    def locate(self, folder: Path, name: str) -> str:
        """Return the URL of a case's file; empty if it is missing, or if a video exceeds the remaining budget."""
        file = folder / Path(name).name
        if not file.is_file():
            return ""
        if not self.is_embedded:
            return f"{quote(folder.name)}/{quote(file.name)}"
        media_type = _MEDIA_TYPES[file.suffix]
        if media_type.startswith("video/"):
            if file.stat().st_size > self.bytes_left:
                self.has_skipped_videos = True
                return ""
            self.bytes_left -= file.stat().st_size
        return data_uri(file.read_bytes(), media_type)


def write_gallery(
    folder: Path,
    rows: Sequence[Mapping[str, str]],
    unread: Mapping[str, str],
    kind: str = "prediction",
    *,
    about: Sequence[str] = (),
    single_file: bool = False,
) -> Path:
    """Write ``predictions.html``, or the page of another ``kind`` of result.

    Args:
        folder: the output folder, which holds one subfolder per case.
        rows: the rows of ``predictions.csv``.
        unread: by case id, why a video has no prediction.
        kind: what each subfolder holds. It names the page.
        about: sentences that describe the model.
        single_file: whether the page embeds its images and videos, and links to no file.
    """
    cards = [ResultCard.read(folder / row["folder"], row) for row in rows]
    models = list(dict.fromkeys(row["model"] for row in rows if "model" in row))
    if len(models) > 1:
        cards = [
            replace(card, facts={**card.facts, "Model": row["model"]}) for card, row in zip(cards, rows, strict=True)
        ]
        about = ["These cases were predicted by several models. Each case names its own."]
    order = _order_cases(rows, cards)
    media = _MediaLocator(single_file)
    cases = [
        _gather_case(index, folder, rows[index], cards[index], media, is_loaded=position < _MAX_PLAYERS)
        for position, index in enumerate(order)
    ]
    shared_remarks = _find_shared_remarks(cases)
    page = render(
        "medvid/reports/templates/predictions.html",
        kind=kind,
        subtitle=_make_subtitle(models, rows),
        notes=_list_omissions(kind, unread, media),
        about=about,
        merged=shared_remarks,  # shown once, each with the cases that it concerns
        shared=[replace(remark, cases=()) for remark in shared_remarks],  # the same, in their form on a card
        biplane=write_biplane(folder, rows),
        titles=_list_titles(cards),
        cases=cases,
        # The switch that hides the masks needs images without them.
        has_switch=any((folder / row["folder"] / PLAIN_POSTER).is_file() for row in rows),
        timelines=any(case.timelines for case in cases),
        loads_files=not single_file,
    )
    path = folder / f"{kind}s.html"
    write_text(path, page)
    return path


def _order_cases(rows: Sequence[Mapping[str, str]], cards: Sequence[ResultCard]) -> list[int]:
    """Return the indices of the cases: first those with warnings, and within each group the most confident lesions."""
    has_warning = [bool(card.cautions) for card in cards]
    confidences = [float(row.get("lesion_confidence") or 0) for row in rows]
    return sorted(range(len(rows)), key=lambda index: (not has_warning[index], -confidences[index]))


def _list_omissions(kind: str, errors_by_case: Mapping[str, str], media: _MediaLocator) -> list[str]:
    """Return notes on what the page lacks: the cases that failed, and the videos that did not fit."""
    if media.is_embedded and errors_by_case:  # such a page is passed on, and a file's name may identify a patient
        notes = [f"No {kind} for {counted(len(errors_by_case), 'further case')}, which could not be used."]
    else:
        notes = [f"No {kind} for {line}" for line in describe_failures(errors_by_case)]
    if media.has_skipped_videos:
        notes.append(f"Some cases have only still images here: a page holds {MAX_VIDEO_BYTES // 10**6} MB of video.")
    return notes


def _make_subtitle(models: Sequence[str], rows: Sequence[Mapping[str, str]]) -> str:
    """Name the models and, if they detect lesions, say in how many cases they found any."""
    subtitle = f"model {', '.join(models)}" if models else ""
    if lesion_counts := [int(row["lesion_count"]) for row in rows if row.get("lesion_count")]:
        num_with_lesions = sum(map(bool, lesion_counts))
        subtitle += f" · lesions were found in {num_with_lesions} of {counted(len(lesion_counts), 'case')}"
    return subtitle


def _list_titles(cards: Sequence[ResultCard]) -> list[str]:
    """Return the columns of the overview table: every number that some case has.

    Withheld numbers get a column too if there would be no other, or if every case has a warning.
    """
    titles = [title for card in cards for title in card.numbers]
    if not titles or all(card.cautions for card in cards):
        titles += [title for card in cards for title in card.withheld]
    return list(dict.fromkeys(titles))


def _find_shared_remarks(cases: Sequence[_GalleryCase]) -> list[Remark]:
    """Return the remarks that the page shows once for all cases, warnings first."""
    merged = merge_remarks((case.name, case.card.remarks) for case in cases)
    shared = [remark for remark in merged if _is_shared(remark)]
    cautions = [remark for remark in shared if remark.kind == "caution"]
    notes = [remark for remark in shared if remark.kind == "note"]
    others = [remark for remark in shared if remark.kind not in ("caution", "note")]
    return [*cautions, *others, *notes]


def _is_shared(remark: Remark) -> bool:
    """Return whether a remark concerns the model or several cases. A finding in a video stays with its case."""
    if remark.of_model:
        return True
    return len(remark.cases) > 1 and remark.kind != "finding"


def _gather_case(
    number: int, output_folder: Path, row: Mapping[str, str], card: ResultCard, media: _MediaLocator, is_loaded: bool
) -> _GalleryCase:
    """Collect the media and links of one case from its folder."""
    folder = output_folder / row["folder"]
    locate = cache(partial(media.locate, folder))  # cached, so that a video is charged to the budget only once
    is_still = row.get("frames") == "1"
    timelines = render_playback(folder / TIMELINE, locate, POSTER, is_loaded, page_warning=card.doubt)
    timelines += render_assessment(folder, locate, is_loaded)
    player = None
    shape = 1.0
    timelines_have_player = bool(timelines) and not is_still
    if locate(POSTER) and not timelines_have_player:
        player = make_player(locate, video="" if is_still else VIDEO, poster=POSTER)
        with Image.open(folder / POSTER) as poster:
            shape = round(poster.width / poster.height, 3)
    links = {} if media.is_embedded else _list_link_texts(folder)
    return _GalleryCase(
        number=number,
        name=row["case_id"],
        card=card,
        player=player,
        shape=shape,
        is_loaded=is_loaded,
        timelines=timelines,
        curves={alt: locate(name) for name, alt in _CURVES.items() if locate(name)},
        links={link_text: locate(name) for name, link_text in links.items() if locate(name)},
    )


def _list_link_texts(folder: Path) -> dict[str, str]:
    """Return the text of the link to each file that a case may offer, by file name: further tables, and `_LINKS`."""
    further_tables = sorted(path for path in folder.glob("*.csv") if path.name not in (*_LINKS, "prediction.csv"))
    return {path.name: f"table of {path.stem}" for path in further_tables} | _LINKS
