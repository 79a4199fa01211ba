"""The former name of the package `gwm`: see `gwm_model/released/aliases.py`."""

import sys
from pathlib import Path

from gwm_model.released import add_former_modules

add_former_modules(__name__)
sys.path.append(str(Path(__file__).parent))  # `gwm` itself lies there in a checkout that is not installed
