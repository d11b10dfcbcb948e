"""The source distribution has what the wheel is built from, and nothing else."""

from pathlib import Path

from hatchling.builders.sdist import SdistBuilder
from hatchling.builders.wheel import WheelBuilder


def test_source_distribution_has_the_wheels_files_and_no_strays(root: Path) -> None:
    shipped = {Path(file.path) for file in SdistBuilder(str(root)).recurse_included_files()}
    needed = {Path(file.path) for file in WheelBuilder(str(root)).recurse_included_files()}

    assert needed - shipped == set()
    extra_names = {str(path.relative_to(root)) for path in shipped - needed}
    assert extra_names == {"CHANGELOG.md", "LICENSE", "README.md"}
