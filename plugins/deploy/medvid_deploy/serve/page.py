"""The page: its HTML, and the prompts in what a visitor has clicked. The folder ``scripts`` has what it does."""

from collections.abc import Mapping, Sequence
from typing import Any

from markupsafe import Markup

from medvid.prediction.colours import foreground
from medvid.reports.about_model import describe_outputs, describe_training
from medvid.reports.render.pages import render
from medvid_core.errors import DataError
from medvid_core.models.info import ModelInfo
from medvid_core.specs import OutputSpec

NOTICE = "Not a medical device. For research only: do not use it to diagnose or treat anyone."
SYNTHETIC = "It was trained on synthetic clips: expect it to fail on real ones."

Prompts = tuple[Mapping[str, Any], ...]


def render_page(info: ModelInfo, top: str, structures: Sequence[str], status: Mapping[str, Any]) -> str:
    """Return the whole page.

    Args:
        info: the model.
        top: its `heading`.
        structures: the classes that visitors can point at; empty if the model takes no prompts.
        status: what the scripts must know of the server.
    """
    values = {"name": _name(info), "top": Markup(top), "structures": structures, "status": status}
    return render("medvid_deploy/serve/page.html", **values)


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


def list_structures(prompted: OutputSpec | None) -> list[str]:
    """Return the classes that visitors can point at, given the masks that take prompts."""
    return list(foreground(prompted.classes).values()) if prompted else []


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
        prompts = with_prompt(prompts, gesture, structures[index], bool(gesture.get("inside")))
    return prompts


def with_prompt(prompts: Prompts, gesture: Any, name: str, inside: bool) -> Prompts:
    """Add what ``viewer.js`` reports: a ``frame``, and a ``point`` (x, y) or a ``box``, in pixels of the source.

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


def _name(info: ModelInfo) -> str:
    return info.name.rpartition("/")[2]
