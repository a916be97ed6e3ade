"""The demo page: renders its HTML, and converts a visitor's clicks to prompts. Its JavaScript is in ``scripts``."""

from collections.abc import Mapping, Sequence
from typing import Any

from markupsafe import Markup

from medvid.prediction.colours import name_foreground_classes
from medvid.reports.about_model import describe_outputs, describe_training
from medvid.reports.render.pages import render
from medvid_core.errors import DataError
from medvid_core.models.info import ModelInfo
from medvid_core.specs import OutputSpec

NOTICE = "Not a medical device. For research only: do not use it to diagnose or treat anyone."
SYNTHETIC_WARNING = "It was trained on synthetic clips: expect it to fail on real ones."

Prompts = tuple[Mapping[str, Any], ...]


def render_page(info: ModelInfo, top: str, structures: Sequence[str], status: Mapping[str, Any]) -> str:
    """Return the whole page.

    Args:
        info: the model.
        top: the HTML of its `render_heading`.
        structures: the classes that visitors can prompt; empty if the model takes no prompts.
        status: the server's limits and the model's fingerprint, for the scripts.
    """
    values = {"name": _get_short_name(info), "top": Markup(top), "structures": structures, "status": status}
    return render("medvid_deploy/serve/page.html", **values)


def render_heading(info: ModelInfo, intended_use: str, synthetic: bool, members: Sequence[ModelInfo] = ()) -> str:
    """Return the HTML at the top of the page. ``members`` are the models of an ensemble, if it is one."""
    html = render(
        "medvid_deploy/serve/heading.html",
        name=_get_short_name(info),
        about_outputs=describe_outputs(info),
        intended_use=intended_use,
        training=describe_training(members or [info]),
        weights=info.weights,
        caution=SYNTHETIC_WARNING if synthetic or info.synthetic else "",
        notice=NOTICE,
    )
    return str(html)


def list_structures(prompted: OutputSpec | None) -> list[str]:
    """Return the classes that visitors can prompt, given the segmentation output that takes prompts."""
    return list(name_foreground_classes(prompted.classes).values()) if prompted else []


def read_gestures(gestures: Sequence[Mapping[str, Any]], structures: Sequence[str]) -> Prompts:
    """Return the prompts for a visitor's clicks and boxes, each with the index of its ``structure``.

    Raises:
        DataError: a gesture is malformed.
    """
    prompts: Prompts = ()
    for gesture in gestures:
        index = gesture.get("structure")
        if not isinstance(index, int) or not 0 <= index < len(structures):
            raise DataError("The model knows no such structure. Reload the page.")
        prompts = add_gesture(prompts, gesture, structures[index], bool(gesture.get("inside")))
    return prompts


def add_gesture(prompts: Prompts, gesture: Any, class_name: str, is_positive: bool) -> Prompts:
    """Append a gesture from ``viewer.js``: a ``frame``, and a ``point`` (x, y) or a ``box``, in pixels of the source.

    A box replaces an earlier one for the same frame and class.

    Raises:
        DataError: the gesture is neither a point nor a box.
    """
    try:
        entry: dict[str, Any] = {"frame": int(gesture["frame"]), "class": class_name}
        if "box" not in gesture:
            x, y = map(float, gesture["point"])
            return (*prompts, entry | {"points": [[x, y]], "labels": [int(is_positive)]})
        left, top, right, bottom = map(float, gesture["box"])
    except (KeyError, TypeError, ValueError, OverflowError) as error:
        raise DataError("That was neither a point nor a box. Drop the clip again.") from error
    other_prompts = [
        old for old in prompts if "box" not in old or (old["frame"], old["class"]) != (entry["frame"], class_name)
    ]
    return (*other_prompts, entry | {"box": [left, top, right, bottom]})


def _get_short_name(info: ModelInfo) -> str:
    return info.name.rpartition("/")[2]
