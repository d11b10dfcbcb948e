"""The layout of tables in a terminal that is too narrow for them."""

from io import BytesIO, TextIOWrapper

import pytest
from rich.cells import cell_len
from rich.console import Console, RenderableType

from outbox_mail.cli.output import build_compactable_text, build_field_grid, build_table

ID = "0190f5c2-8c1f-7000-8000-000000000042"
TIME = "2026-07-01 09:30:00"


def render(table: RenderableType, width: int, encoding: str = "utf-8") -> list[str]:
    written = BytesIO()
    out = TextIOWrapper(written, encoding=encoding)
    Console(file=out, width=width, force_terminal=True, color_system=None).print(table, crop=False)
    lines = written.getvalue().decode().splitlines()
    assert max(map(cell_len, lines)) <= width
    return lines


@pytest.mark.parametrize(("width", "count"), [(60, 4), (90, 3)])
def test_no_word_is_broken_in_a_narrow_terminal(width: int, count: int) -> None:
    cells = [ID, "FAILED", "ayse@example.com", "", "smtp_550"]

    lines = render(build_table(["id", "status", "to", "staging", "error"], [cells]), width)

    assert all(cell in "\n".join(lines) for cell in cells)
    assert len(lines) == count


@pytest.mark.parametrize("details", [f"replaces {ID}; see the log", "拒否🎉" * 40, f"https://example.com/{'x' * 200}"])
def test_wrapping_keeps_all_text_and_splits_no_id_or_time(details: str) -> None:
    for width in range(60, 130):
        lines = render(build_table(["when", "details"], [[TIME, details]]), width)

        assert lines[2].startswith(TIME)
        assert "".join("".join(lines[2:]).split()) == "".join((TIME + details).split())
        assert (ID in "\n".join(lines)) == (ID in details)


@pytest.mark.parametrize("value", ["x" * 90, "山" * 45, "🎉" * 45, "e\u0301" * 90])
def test_shortened_value_ends_in_an_ellipsis_and_keeps_the_columns_aligned(value: str) -> None:
    for width in (80, 81):
        header, _, row = render(build_table(["to", "id"], [[value, ID]], shorten=["to"]), width)

        assert row.removesuffix(ID).rstrip().endswith("…")
        assert cell_len(row.removesuffix(ID)) == header.index("id")


def test_ascii_terminal_gets_an_ascii_rule_and_no_ellipsis() -> None:
    lines = render(build_table(["id", "to"], [[ID, "x" * 90]], shorten=["to"]), 80, "ascii")

    assert set(lines[1]) == {"-"}
    assert "".join(lines).count("x") == 90


@pytest.mark.parametrize(
    ("width", "expected"),
    [
        (50, [ID, "just now", "Hidden at this width: created"]),
        (67, [ID, TIME, "just now"]),
        (90, [ID, TIME, f"sent {TIME}"]),
    ],
)
def test_columns_are_hidden_and_compacted_by_priority(width: int, expected: list[str]) -> None:
    row = [ID, TIME, build_compactable_text(f"sent {TIME}", "just now")]

    lines = render(build_table(["id", "created", "when"], [row], optional=["when", "created"]), width)

    assert [cell.strip() for line in lines[2:] for cell in line.split("  ") if cell] == expected


@pytest.mark.parametrize("width", [30, 80])
def test_field_grid_never_shortens_a_value(width: int) -> None:
    pairs = [("provider_message_id", "0123456789" * 12), ("id", ID)]

    lines = render(build_field_grid(pairs), width)

    assert "".join("".join(lines).split()) == "".join(name + value for name, value in pairs)
