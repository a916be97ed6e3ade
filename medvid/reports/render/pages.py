"""Render HTML from Jinja templates. Every value is escaped unless it is `markupsafe.Markup`.

Templates, styles and scripts are named by their path in a wheel, such as ``medvid/reports/templates/page.html``. That
is the template which all pages extend; ``parts.html`` beside it has the macros that they share. The filters ``number``,
``counted``, ``joined``, ``duration`` and ``metric_name`` are those of `medvid.formatting`.
"""

import base64
import hashlib
import math
from functools import cache
from importlib.resources import files
from typing import TYPE_CHECKING

from markupsafe import Markup

from medvid.formatting import UNDEFINED, counted, duration, escape_control_characters, joined, metric_name, number

if TYPE_CHECKING:
    from jinja2 import Environment


def render(template: str, /, **values: object) -> Markup:
    """Return the HTML of a template: a page, or a part that another template can show as it is."""
    html = _make_environment().get_template(template).render(values)
    return Markup(html.encode("utf-8", "replace").decode("utf-8"))  # an id may hold lone surrogates, a file cannot


@cache
def _make_environment() -> Environment:
    import jinja2

    environment = jinja2.Environment(
        loader=jinja2.FunctionLoader(read_resource),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        finalize=_escape_control_characters,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    formatters = (counted, duration, joined, metric_name, number)
    environment.filters |= {formatter.__name__: formatter for formatter in formatters}
    environment.filters["sha256"] = _hash_script
    environment.tests["nan"] = math.isnan
    environment.globals |= {"UNDEFINED": UNDEFINED, "inline": lambda path: Markup(read_resource(path))}
    return environment


def read_resource(path: str) -> str:
    """Return the text of a file inside a package, whose name is the first part of the path."""
    package, _, relative_path = path.partition("/")
    return files(package).joinpath(relative_path).read_text("utf-8")


def _escape_control_characters(value: object) -> str:
    return value if isinstance(value, Markup) else escape_control_characters(value)


def _hash_script(script: str) -> str:
    """Return the hash by which a content security policy allows a script."""
    return base64.b64encode(hashlib.sha256(script.encode()).digest()).decode()
