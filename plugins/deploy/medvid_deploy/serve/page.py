"""The page, in Gradio, which is imported only when it is built."""

# no postponed annotations: Gradio evaluates those of the handlers
import threading
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from markupsafe import escape

from medvid.prediction.colours import foreground
from medvid.reports.about_model import describe_outputs, describe_training
from medvid.reports.render.pages import read_resource, render
from medvid_core.errors import DataError, MedvidError
from medvid_core.models.info import ModelInfo
from medvid_deploy.serve import view
from medvid_deploy.serve.clips import Clip, take
from medvid_deploy.serve.trial import Trial

INSIDE, OUTSIDE = "inside it", "outside it"
VISITORS = 16
"""Open pages whose clips are remembered, to be pointed at."""

NOTICE = "Not a medical device. For research only: do not use it to diagnose or treat anyone."
SYNTHETIC = "It was trained on synthetic clips: expect it to fail on real ones."
_HOW = "Choose one. Then click on it in the video, or drag a box around it."
_LOST = "The connection to the server is lost. Reload this page, or open the address that medvid-run serve prints now."


@dataclass
class Visit:
    """What an open page shows. It is replaced whenever a clip is dropped.

    Attributes:
        name: of the dropped file. It may be a patient's, so it goes only back to this page.
        unwanted: set once another clip is dropped. No answer for this one is shown after that.
        clip: with its prompts, if the visitor can point at it.
    """

    name: str
    unwanted: threading.Event
    clip: Clip | None = None

    def add_name(self, html: str) -> str:
        """Return a result, or what stands in its place, under the name of the file."""
        return f'<h2 class="clip-name">{escape(self.name)}</h2>{html}'


def build(trial: Trial, top: str) -> Any:
    """Return the page as ``gradio.Blocks``; ``top`` is its `heading`."""
    import gradio as gr

    limits = trial.limits
    script = read_resource("medvid_deploy/serve/page.js") + read_resource("medvid/reports/render/timeline.js")
    with gr.Blocks(title=f"{_name(trial.info)} · medvid", analytics_enabled=False, fill_width=True) as page:
        visits = gr.State([])  # handlers that run at the same time share this list, which holds the latest visit
        gr.HTML(top, apply_default_css=False, js_on_load=None)
        gr.HTML(f'<p class="gone" role="alert">{_LOST}</p>', apply_default_css=False, js_on_load=None, elem_id="lost")
        drop = gr.File(show_label=False, height=72, elem_id="drop")
        with gr.Row(visible=False, elem_id="pointing") as tools:
            names = list(foreground(trial.prompted.classes).values()) if trial.prompted else [""]
            structure = gr.Radio(names, value=names[0], label="Structure", info=_HOW, scale=4)
            side = gr.Radio(
                [INSIDE, OUTSIDE],
                value=INSIDE,
                label="A click lies",
                info="Click outside to exclude a region.",
                scale=2,
            )
            with gr.Column(min_width=130):
                undo, clear = gr.Button("Undo", size="md"), gr.Button("Clear all", size="md")
        shown = gr.HTML(apply_default_css=False, js_on_load=script, elem_id="shown", most_bytes=limits.bytes)
        takes = (
            f"Video, DICOM or NIfTI, up to {limits.megabytes} MB, {limits.frames} frames, {limits.side} pixels a side."
        )
        gr.HTML(f'<p class="quiet">{takes} The clip is deleted from disk once the model has run.</p>')

        def dropped(latest: list[Visit], upload: Mapping[str, Any] | None) -> Iterator[tuple[Any, ...]]:
            earlier = latest[0].unwanted if latest else threading.Event()
            visit = _begin_visit(latest, (upload or {}).get("orig_name"))
            try:
                if not upload:
                    raise DataError("The upload has not arrived. Drop the clip again.")
                clip = take(Path(upload["path"]), limits)  # the guard has checked this path
            except MedvidError as error:
                yield None, latest, visit.add_name(view.render_problem(str(error))), gr.Row(visible=False)
                return
            waiting = '<p class="waiting">The model is looking at the clip …</p>'
            yield None, latest, visit.add_name(waiting), gr.Row(visible=False)
            with trial.giving_up(earlier):
                html, is_result = _answer(trial, clip, visit.unwanted)
            visit.clip = clip if is_result and trial.prompted else None
            if visit.unwanted.is_set():
                yield (gr.skip(),) * 4  # without it, Gradio would repeat what was yielded last
            else:
                yield gr.skip(), latest, visit.add_name(html), gr.Row(visible=visit.clip is not None)

        def refused(latest: list[Visit], event: gr.EventData) -> tuple[str, Any]:
            visit = _begin_visit(latest, event._data["name"])
            return visit.add_name(view.render_problem(limits.too_large)), gr.Row(visible=False)

        def prompted(latest: list[Visit], change: Callable[[Prompts], Prompts]) -> Any:
            return _prompted(trial, latest[0] if latest else None, change) or gr.skip()

        def pointed(latest: list[Visit], name: str, where: str, event: gr.EventData) -> Any:
            return prompted(latest, lambda prompts: with_prompt(prompts, event._data, name, where == INSIDE))

        # uploads are taken off the disk at once; the model itself answers one clip at a time
        at_once = {"concurrency_limit": VISITORS, "trigger_mode": "multiple", "show_progress": "hidden"}
        drop.upload(dropped, [visits, drop], [drop, visits, shown, tools], preprocess=False, **at_once)
        shown.clear(refused, visits, [shown, tools])
        again = {"outputs": shown, "concurrency_id": "pointing", "show_progress": "minimal"}
        shown.select(pointed, [visits, structure, side], **again)
        undo.click(lambda latest: prompted(latest, lambda prompts: prompts[:-1]), visits, **again)
        clear.click(lambda latest: prompted(latest, lambda prompts: ()), visits, **again)
    page.state_session_capacity = VISITORS
    return page.queue(max_size=VISITORS)


def heading(info: ModelInfo, intended_use: str, synthetic: bool, members: Sequence[ModelInfo] = ()) -> str:
    """Return the top of the page; ``members`` are the models whose answers are averaged, if there are several."""
    top = render(
        "medvid_deploy/serve/heading.html",
        name=_name(info),
        about_outputs=describe_outputs(info),
        intended_use=intended_use,
        training=describe_training(members or [info]),
        weights=info.weights,
        caution=SYNTHETIC if synthetic or info.synthetic else "",
        notice=NOTICE,
    )
    return str(top)


Prompts = tuple[Mapping[str, Any], ...]


def with_prompt(prompts: Prompts, gesture: Any, name: str, inside: bool) -> Prompts:
    """Add what ``page.js`` reports: a ``frame``, and a ``point`` (x, y) or a ``box``, in pixels of the source.

    A box replaces an earlier one for the same frame and class.

    Raises:
        DataError: the report is something else.
    """
    try:
        entry: dict[str, Any] = {"frame": int(gesture["frame"]), "class": name}
        if "box" not in gesture:
            x, y = map(float, gesture["point"])
            return (*prompts, entry | {"points": [[x, y]], "labels": [int(inside)]})
        left, top, right, bottom = map(float, gesture["box"])
    except (KeyError, TypeError, ValueError, OverflowError) as error:
        raise DataError("That was neither a point nor a box. Drop the clip again.") from error
    kept = [old for old in prompts if "box" not in old or (old["frame"], old["class"]) != (entry["frame"], name)]
    return (*kept, entry | {"box": [left, top, right, bottom]})


def _begin_visit(latest: list[Visit], name: object) -> Visit:
    """Replace the visit in a page's list by a new one, and return that."""
    for earlier in latest:
        earlier.unwanted.set()
    latest[:] = [visit := Visit(str(name or "clip"), threading.Event())]
    return visit


def _prompted(trial: Trial, visit: Visit | None, change: Callable[[Prompts], Prompts]) -> str:
    """Answer again with other prompts. The answer is empty if another clip has been dropped meanwhile."""
    if visit is None or visit.clip is None:
        return str(view.render_problem("The page has forgotten the clip. Drop it again."))
    try:
        visit.clip = replace(visit.clip, prompts=change(visit.clip.prompts))
    except DataError as error:
        return visit.add_name(view.render_problem(str(error)))
    html, _ = _answer(trial, visit.clip, visit.unwanted)
    return "" if visit.unwanted.is_set() else visit.add_name(html)


def _answer(trial: Trial, clip: Clip, unwanted: threading.Event) -> tuple[str, bool]:
    """Return the result or a sentence, and whether it is a result."""
    try:
        return trial.answer(clip, unwanted), True
    except MedvidError as error:
        return view.render_problem(str(error)), False
    except Exception as error:  # the visitor gets a sentence, and the terminal the traceback
        traceback.print_exc()
        return view.render_problem(
            f"The model failed on this clip ({type(error).__name__}). See the page's terminal."
        ), False


def _name(info: ModelInfo) -> str:
    return info.name.rpartition("/")[2]
