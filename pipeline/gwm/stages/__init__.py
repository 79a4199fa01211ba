"""Released import names only: `gwm_model/released/aliases.py` maps each `gwm.stages.NAME` to its module today."""
