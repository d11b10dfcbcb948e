"""There are no import cycles, and the public modules load no more than they need."""

import inspect
import subprocess
import sys
from graphlib import TopologicalSorter
from importlib import import_module

import grimp
import pytest


def test_no_import_cycles() -> None:
    graph = grimp.build_graph("outbox_mail", "relay", "tasks", cache_dir=None)

    # Raises an error that names the cycle. Unlike `make lint`, this includes each package's __init__.
    TopologicalSorter({module: graph.find_modules_directly_imported_by(module) for module in graph.modules}).prepare()


@pytest.mark.slow
@pytest.mark.parametrize("module", ["outbox_mail.providers", "outbox_mail.destinations"])
def test_plugin_api_imports_without_the_http_extra_and_has_all_its_names(module: str) -> None:
    program = f"import sys, {module}; assert 'httptools' not in sys.modules; from {module} import *"

    subprocess.run([sys.executable, "-c", program], check=True)


def test_producer_reads_no_sql_file() -> None:
    """A frozen application bundles the package's modules, but not its data files."""
    program = """
import sys
sys.addaudithook(lambda event, values: event == "open" and str(values[0]).endswith(".sql") and print(values[0]))
from outbox_mail import cancel, emit, enqueue
import outbox_mail.mail.tables
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == ""


@pytest.mark.parametrize("name", ["", ".sync", ".events", ".accounts", ".providers", ".destinations", ".errors"])
def test_annotations_of_public_names_can_be_evaluated(name):
    """``inspect.signature()`` evaluates them, and so does ``mock.create_autospec()``."""
    module = import_module(f"outbox_mail{name}")
    exports = [getattr(module, each) for each in getattr(module, "__all__", dir(module))]
    functions = [each for each in exports if inspect.isfunction(each)]
    for class_ in filter(inspect.isclass, exports):
        functions += filter(inspect.isfunction, vars(class_).values())

    assert functions
    for function in functions:
        inspect.signature(function)
