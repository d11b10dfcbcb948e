"""The tests in ``examples/with_plain_sql``."""

from tests.docs.examples.example_loader import get_example_folder, load_example_tests

globals().update(load_example_tests(get_example_folder(__file__)))
