"""The folder of a Ray that a command starts itself, and what the workers of a cluster are given."""

import logging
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
    monkeypatch.setattr(tempfile, "tempdir", folder)
    with mock.patch.dict(os.environ, clear=True):
        chosen, of_ray = ray_start._short_folder(), os.environ.get("RAY_TMPDIR", folder)
    socket = "session_2026-12-21_07-30-00_123456_1234567/sockets/plasma_store"
    assert len(str(Path(of_ray, "ray", socket))) <= 107
    assert chosen.get("object_spilling_directory", folder) == folder
    assert (of_ray == folder) == is_kept
    assert not any(name.startswith("_") for name in chosen)


def test_a_ray_without_the_private_search_path_starts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ray_start.JobConfig, "_serialize", lambda _: "as it is")
    job = ray_start._Job()
    del job._py_driver_sys_path
    assert job._serialize() == "as it is"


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


def test_only_warnings_about_settings_are_passed_on_from_ray(capsys: pytest.CaptureFixture[str]) -> None:
    from ray.data._internal.actor_autoscaler.default_actor_autoscaler import logger
    from ray.data._internal.execution.resource_manager import logger as of_resources

    ray_start.silence("ray.data")
    logger.warning("It will not allow it to scale up.")
    of_resources.warning("Resources are not enough.")
    logging.getLogger("ray.data.dataset").warning("A hint.")
    assert capsys.readouterr().err.splitlines() == [
        "gwm: Ray warns: It will not allow it to scale up.",
        "gwm: Ray warns: Resources are not enough.",
    ]
