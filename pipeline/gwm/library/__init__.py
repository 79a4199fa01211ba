"""gwm as a Python library: its jobs as functions, and their results as Ray datasets. `gwm.__all__` has the names."""
