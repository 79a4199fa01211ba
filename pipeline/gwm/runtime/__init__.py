"""A command while it runs: Ray and its workers, failures, progress, and MLflow.

What the workers compute is in stages/ and training/.
"""

from gwm_model.released import add_former_modules

add_former_modules(__name__)
