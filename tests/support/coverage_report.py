"""Reports the line and branch coverage that ``make coverage`` measured for each tier of tests."""

import json
import sys
from pathlib import Path

from coverage import Coverage


def combine_data(folder: Path, sources: list[Path], *, keep_sources: bool) -> Coverage:
    """Merge the data files in ``sources`` into one file in ``folder``."""
    coverage = Coverage(data_file=folder / "data", data_suffix=False)
    coverage.combine([str(source) for source in sources], strict=True, keep=keep_sources)
    coverage.save()
    return coverage


def format_totals(label: str, coverage: Coverage, folder: Path) -> str:
    """Return one line with the covered share of lines and branches, and leave the details in ``folder``."""
    report = folder / "coverage.json"
    coverage.json_report(outfile=str(report))
    totals = json.loads(report.read_text())["totals"]
    lines = f"{totals['percent_statements_covered']:.1f}% of {totals['num_statements']:,} lines"
    branches = f"{totals['percent_branches_covered']:.1f}% of {totals['num_branches']:,} branches"
    return f"{label:<12}{lines}, {branches}"


def main(folder: Path, tiers: list[str]) -> None:
    for tier in tiers:
        coverage = combine_data(folder / tier, [folder / tier], keep_sources=False)
        print(format_totals(f"make {tier}", coverage, folder / tier))
    if len(tiers) > 1:
        coverage = combine_data(folder, [folder / tier / "data" for tier in tiers], keep_sources=True)
        print(format_totals("together", coverage, folder))
    coverage.html_report(directory=str(folder / "html"))
    print(f"Open {folder}/html/index.html")


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
