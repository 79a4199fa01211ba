"""The folder of a Ray that a command starts itself, and what the workers of a cluster are given."""

import os
import tempfile
from pathlib import Path
from unittest import mock

import pytest

from gwm.engine import ray_start


@pytest.mark.parametrize(("name", "is_kept"), [("short", True), ("slurm_jobdir/1355700/node-0017", False)])
def test_sockets_of_ray_fit_into_a_path_where_tmpdir_is_long(
    name: str, is_kept: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = f"/scratch/{name}"
    monkeypatch.delenv("RAY_TMPDIR", raising=False)
    monkeypatch.setattr(tempfile, "tempdir", folder)
    chosen = ray_start._short_folder()
    socket = "session_2026-12-21_07-30-00_123456_1234567/sockets/plasma_store"
    assert len(str(Path(chosen.get("_temp_dir", f"{folder}/ray"), socket))) <= 107
    assert chosen.get("object_spilling_directory", folder) == folder
    assert ("_temp_dir" not in chosen) == is_kept


@pytest.mark.parametrize(
    ("own", "given"),
    [
        ({}, {"GOMP_SPINCOUNT": "1000"}),
        ({ray_start.JOB_VARIABLE: '{"runtime_env": {}}'}, {"GOMP_SPINCOUNT": "1000"}),
        ({"GOMP_SPINCOUNT": "5"}, {"GOMP_SPINCOUNT": "5"}),
        ({"OMP_WAIT_POLICY": "ACTIVE"}, {"OMP_WAIT_POLICY": "ACTIVE"}),
        # Ray refuses a variable that both the job and its driver set.
        ({ray_start.JOB_VARIABLE: '{"runtime_env": {"env_vars": {"GOMP_SPINCOUNT": "5"}}}'}, None),
    ],
)
def test_workers_of_a_cluster_spin_shortly_unless_the_user_says_how_they_wait(
    own: dict[str, str], given: dict[str, str] | None
) -> None:
    with mock.patch.dict(os.environ, own, clear=True), mock.patch("ray.init") as init:
        ray_start._join("auto")
    assert init.call_args.kwargs["runtime_env"] == (given and {"env_vars": given})
