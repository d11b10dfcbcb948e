"""Run a module as ``python -m`` would, with the destination in ``plugins`` installed."""

import runpy
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).with_name("plugins")))
del sys.argv[0]
runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
