import subprocess
import sys

import pytest

# Exit handlers run in reverse order, so the first one sees the final state.
PROGRAM = """
import atexit, gc, sys
from comlad.system.allocator import collect_less_often, skip_collection_at_exit

atexit.register(lambda: print(gc.get_freeze_count() > 0))
skip_collection_at_exit()
collect_less_often(connections=1)
sys.modules[sys.argv[1]] = sys
"""


@pytest.mark.parametrize(("module", "is_skipped"), [("triton", False), ("unrelated", True)])
def test_collects_at_exit_only_if_triton_would_report_leaks(module: str, is_skipped: bool) -> None:
    output = subprocess.check_output([sys.executable, "-c", PROGRAM, module], text=True)

    assert output.strip() == str(is_skipped)
