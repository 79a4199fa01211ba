"""The project's source files, and programs in which some packages cannot be imported."""

import subprocess
import sys

from tests.helpers.paths import PROJECT

GWM = PROJECT / "pipeline" / "gwm"
SOURCES = sorted([*(PROJECT / "gwm_model").rglob("*.py"), *GWM.rglob("*.py")])
BLOCKED_IMPORT = """
import gc, os, sys

class Blocked:
    def find_spec(self, name, path=None, target=None):
        if name.partition(".")[0] in {blocked}:
            raise ImportError("blocked: " + name)

gc.disable()  # collections and the cleanup at the end only take time
sys.meta_path.insert(0, Blocked())
{statements}
os._exit(0)
"""


def run_with_blocked(blocked: set[str], statements: str) -> str:
    """Standard error of a fresh Python in which some packages cannot be imported."""
    code = BLOCKED_IMPORT.format(blocked=blocked, statements=statements)
    done = subprocess.run(
        [sys.executable, "-c", code], cwd=PROJECT, capture_output=True, text=True, check=False
    )
    return done.stderr if done.returncode else ""
