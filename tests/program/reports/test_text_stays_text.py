"""Names that look like markup are shown as they are: in Markdown, LaTeX, pictures and the terminal."""

import html
import random
import re

import pytest
from markdown_it import MarkdownIt

from medvid.reports.render.latex_text import escape_tex
from medvid.reports.render.markdown import escape
from medvid.reports.render.plots import escape_legend_label, plot
from medvid.reports.render.tables import TextTable, as_markdown, as_plain_text
from medvid.system.progress import Progress

NAMES = [
    *("T2*w*", "~~mild~~", "![p](p.png)", "_a_", "__init__", "`x`", "a|b", "a\\|b", "C:\\_x\\", "<b>", "<1@a.org>"),
    *("&lt;", "&#35;", "# one", "grade #", "1. mild", "2) no", "- x", "+", "---", "> 5", "[a]: b", "```", "    x"),
]
PIECES = [*"\\`*_~|$[]()!<>&#;:-+=. a1é", "amp", "1.", "://"]


def shown(markdown):
    """The kinds of element that a renderer makes, and the text of each."""
    page = MarkdownIt("commonmark").enable(["table", "strikethrough"]).render(markdown)
    texts = [html.unescape(text) for text in re.findall(r"<(?:h\d|p|th|td)(?: [^>]*)?>(.*?)</", page)]
    return re.findall(r"<(\w+)", page), texts


def everywhere(name):
    return as_markdown(name, [name], [TextTable(name, [name, name], [[name, name]], name, name)])


def test_a_renderer_shows_every_text_as_it_is():
    rng = random.Random(0)
    drawn = ("".join(rng.choices(PIECES, k=rng.randint(1, 7))) for _ in range(300))
    elements, _ = shown(everywhere("plain"))
    for name in filter(str.strip, [*NAMES, *drawn]):
        assert shown(everywhere(name)) == (elements, [name.strip()] * 9), name


@pytest.mark.parametrize(
    "text", ["left_ventricle", "-0.25 (0.1 to 0.3)", "< 0.001", "R&D", "https://a.org/b_c", "12:30:05"]
)
def test_ordinary_text_is_not_changed(text):
    assert escape(text) == text


def test_formulas_emoji_and_line_breaks():
    assert escape("$a$ :smile:\r\n# b\x1b") == r"\$a\$ \:smile: # b\\x1b"


def test_a_terminal_shows_every_name_as_it_is():
    lines = as_plain_text(TextTable("", ["name"], [[name] for name in NAMES]), 80).splitlines()
    assert lines == ["name", *NAMES]


def test_latex():
    assert escape_tex("[a] b--c|≥1") == r"{}[a] b-{}-c\textbar{}$\geq$1"


def test_a_legend_shows_every_name():
    names = ["_other", "$a$", 'id="x"', "#1f2328"]

    def draw(axes):
        for name in names:
            axes.plot([0, 1], label=escape_legend_label(name))
        axes.legend()

    texts = [html.unescape(text).lstrip("\u200b") for text in re.findall(r">([^<]+)</text>", plot(draw, "curves"))]
    assert texts[-4:] == names


def test_the_terminal(capsys):
    Progress().say("[red]a:b:c[/red] :smile:")
    assert capsys.readouterr().err == "[red]a:b:c[/red] :smile:\n"
