"""Post-processing rendered HTML takes time proportional to its size."""

import subprocess
import sys
from pathlib import Path

import pytest

from outbox_mail.mail.templates import Templates
from outbox_mail.mail.templates.html.images import ImageEmbedder
from outbox_mail.mail.templates.html.inline_css import MAX_DEPTH, get_inlining_skip_reason, inline_css
from outbox_mail.mail.templates.html.text_from_html import extract_visible_content
from outbox_mail.mail.templates.render_limits import RenderLimitError

pytestmark = pytest.mark.bounds(cpu_seconds=2, memory_mb=200)

MOST = 2_000_000
RULE = "<style>p{color:red}</style>"
PIECES = ["<div>", "<b>x", "<p>x", "<td><p>x</p></td>", "<br>", "<!--x-->", "<![if x]>", "<i hidden>x</i>", "&nbsp;"]
UNFINISHED = (
    "<img |<img src='|<img src=|<img src='data:,|<img src=/x>|<a b=\"|<a b='\" |<a/|</|<div>|<!--|<!-->|<!|<|<?|"
    "<!--[if mso]>|<!--[if x]><![endif]-->|<!--[if x]><!--[if x]>-->|<style>|<style>url(|<style>url( |<td style='url(/|"
    "<img srcset=',|background= |<style>url('|<style>url(&quot;"
)


@pytest.mark.parametrize("style", ["", "<style>p{top:0}</style>"])
def test_huge_html_renders_when_template_has_text_body(tmp_path: Path, style: str) -> None:
    (tmp_path / "T").mkdir()
    for name, text in {"subject.txt": "s", "body.txt": "Hello", "body.html": "{{ html | safe }}"}.items():
        (tmp_path / "T" / name).write_text(text)
    templates = Templates([tmp_path])

    for piece in PIECES:
        content = templates.render("T", {"html": style + piece * (100_000 // len(piece))})
        assert content.text == "Hello"
        assert content.html is None or piece * 100 in content.html


@pytest.mark.parametrize("piece", UNFINISHED.split("|"))
def test_image_scan_takes_linear_time(piece: str) -> None:
    html = f"<p background='x'>{piece * (200_000 // len(piece))}"

    embedded, images = ImageEmbedder().embed(html, [])

    assert embedded == html
    assert images == {}


@pytest.mark.parametrize(
    ("html", "words"),
    [
        ("<style>" + "*{--a:1}" * 1000 + "</style>" + "<p>x</p>" * 1000, "1000 rules"),
        ("<style>" + ",".join(["i"] * 10_000) + "{color:red}</style>" + "<i>x</i>" * 1000, "selectors"),
        ("<style>i{" + "color:red;" * 5000 + "}</style>" + "<i>x</i>" * 2000, "declarations"),
        ("<style>p:has(b) ~ p{color:red}</style><p>x</p>", ":has"),
        (r"<style>p:h\61 s(b){color:red}</style><p>x</p>", ":has"),
        (r"<style>p:\HaS(b){color:red}</style><p>x</p>", ":has"),
        ("<STYLE>p{color:red}" + "<div>" * (MAX_DEPTH + 1), "nested deeper"),
        (RULE + "<b>" * 2000 + "</i>" * 2000, "nested deeper"),
        (RULE + "<div></x>" * 2000, "nested deeper"),
        (RULE + "<div>" * 30_000, "30001 tags"),
        (RULE + "<div><!--</div>-->" * 30_000, "tags"),
        (RULE + "<div a='</div>'>" * 30_000, "tags"),
        (RULE + "<svg>" + "<td>" * 30_000, "tags"),
        ("<style " * 60_000, "tags"),
    ],
)
def test_expensive_styles_are_not_inlined(html: str, words: str) -> None:
    assert words in str(get_inlining_skip_reason(html))
    assert inline_css(html, max_chars=MOST) is html


@pytest.mark.parametrize("piece", ["<!doctype ", "<![if ", "<![if x]>", "<!--[if x]>", "<? ", "<!--\x1a"])
def test_conditional_comments_take_linear_time(piece: str) -> None:
    assert "x" in inline_css(f"<style>p{{top:0}}</style>x{piece * 50_000}", max_chars=MOST)


@pytest.mark.parametrize(
    "style",
    ["p{color:red;;;}}}{{{ @media", ":is(" * 300 + "p" + ")" * 300 + "{top:0}", "@media x{" * 300, "\0", "p{color:\\"],
)
def test_malformed_styles_are_tolerated(style: str) -> None:
    assert "<p" in inline_css(f"<style>{style}</style><p>x</p>", max_chars=MOST)


@pytest.mark.parametrize(
    "style",
    [":not(" * 150 + "a " * 80_000 + ")" * 150 + "{top:0}", "a{" * 20_000, "p{top:" + "0 " * 900_000 + "}"],
    ids=["nested selectors", "nested rules", "long sheet"],
)
def test_parsing_styles_takes_bounded_time(style: str) -> None:
    assert "<p>x" in inline_css(f"<style>{style}</style><p>x</p>", max_chars=MOST)


def test_largest_allowed_html_does_not_overflow_the_stack() -> None:
    program = """
import threading
from outbox_mail.mail.templates.html.inline_css import MAX_DEPTH, MAX_TAGS, inline_css

style = "<style>b b{color:red}</style>"
for piece in "<div><!--</div>-->", "<div a='</div>'>", "<td>", "<div></x>", "<p>":
    assert inline_css(f"{style}<svg>{piece * (MAX_TAGS - 10)}", max_chars=10**7)
threading.stack_size(256 * 1024)
html = style + "<b>" * (MAX_DEPTH - 1) + "<p>" * 500 + "x"
thread = threading.Thread(target=lambda: print(len(inline_css(html, max_chars=10**7)) > 0))
thread.start()
thread.join()
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=250, check=False)

    assert done.returncode == 0, done.stderr
    assert done.stdout == "True\n", done.stderr


@pytest.mark.parametrize(
    "html",
    [
        "<table><tr><td>" + "x" * 200_000 + "</td><td>" + "<br>" * 20_000 + "</td></tr></table>",
        "<a href='http://x/y'>" * 5000 + "y",
        "<" * 200_000,
        "<!" * 200_000,
        "<p a" + " a" * 4000,
        "<ul><li>" * 100 + "x" * 1000,
    ],
    ids=["table", "links", "brackets", "declarations", "attributes", "lists"],
)
def test_generated_text_is_at_most_ten_times_the_html_size(html: str) -> None:
    assert len(extract_visible_content(html).text) <= 10 * len(html)


@pytest.mark.parametrize("attributes", [" a{}=1", "/a{}", " a{}", "\na{}=''"])
def test_tag_with_thousands_of_attributes_is_an_error(attributes: str) -> None:
    with pytest.raises(RenderLimitError, match="thousands of attributes"):
        extract_visible_content("<p" + "".join(attributes.format(n) for n in range(100_000)) + ">x</p>")


@pytest.mark.parametrize(
    "styles",
    [["top:" + "f(" * 20_000], ["top:0;" * 10_000], [f"left:{number}px;" + "top:0;" * 80 for number in range(3000)]],
    ids=["nested", "long", "many"],
)
def test_parsing_style_attributes_takes_bounded_time(styles: list[str]) -> None:
    paragraphs = "".join(f'<p style="{style}">x</p>' for style in styles)

    assert inline_css(RULE + paragraphs, max_chars=MOST).count(">x</p>") == len(styles)
