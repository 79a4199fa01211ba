"""Tells who has started a command, and as which Ray job."""

import getpass
import json
import os
from typing import Any

from gwm.common import local_ray


def user_name() -> str:
    """Returns the user's name on the MLflow server, or else on the machine from which the command was submitted."""
    if name := os.environ.get("MLFLOW_TRACKING_USERNAME") or _submission().get("user"):
        return str(name)
    try:
        return getpass.getuser()
    except (KeyError, OSError):  # a container's user may have no name
        return "unknown"


def ray_job() -> str:
    """Returns the ID under which `ray job` knows this command. Ray must be running."""
    return str(_submission().get("job_submission_id") or local_ray.job_id())


def _submission() -> dict[str, Any]:
    """Returns the metadata of the submitted Ray job that this process is, if it is one."""
    return dict(json.loads(os.environ.get("RAY_JOB_CONFIG_JSON_ENV_VAR", "{}")).get("metadata") or {})
