"""The kinds of model that gwm can run, one module for each. `registry.py` lists them, and `interface.py` says how.

These modules import torch only when they load weights, because a rerun with nothing to do asks them too.
"""
