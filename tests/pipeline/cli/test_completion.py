"""Completion as shells ask for it: bash by the script that --show-completion prints, others by their protocol."""

import os
import subprocess
import sys

import pytest

from tests.helpers.paths import PROJECT

BASH = ("bash", "--norc", "-c")
"""The shell that asks: gwm looks for it among its parents."""
ASK_BASH = """
source gwm.sh
COMP_WORDS=("$@"); COMP_CWORD=$(($# - 1))
_gwm_completion gwm
printf '%s\\n' "${COMPREPLY[@]}"
"""


@pytest.fixture(scope="module")
def environment(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """One in which `gwm` is a program, and home has a folder, a video, and the script that completes."""
    folder = tmp_path_factory.mktemp("completion")
    program, home = folder / "bin" / "gwm", folder / "home"
    program.parent.mkdir()
    program.write_text(f'#!/bin/sh\nexec {sys.executable} -m gwm "$@"\n')
    program.chmod(0o755)
    (home / "videos").mkdir(parents=True)
    (home / "clip.mp4").touch()
    path = f"{program.parent}:{os.environ['PATH']}"
    there = os.environ | {"PATH": path, "PYTHONPATH": str(PROJECT), "HOME": str(home)}
    shown = subprocess.run(
        [*BASH, "gwm --show-completion && exit"], env=there, capture_output=True, check=True
    )
    (home / "gwm.sh").write_bytes(shown.stdout)
    return there


def asked(words: list[str], environment: dict[str, str]) -> list[str]:
    done = subprocess.run(
        words, capture_output=True, text=True, check=False, env=environment, cwd=environment["HOME"]
    )
    assert done.stderr == ""
    return done.stdout.split()


@pytest.mark.parametrize(
    ("words", "offered"),
    [
        ("submit ex", []),
        ("schema ex", ["export"]),
        ("prepare --config x.yaml videos=a store", ["store.height_px=", "store.width_px="]),
        ("prepare placement.pl", ["placement.plan_clips.num_cpus=", "placement.plan_clips.num_cpus=0.25"]),
        ("prepare vid", ["videos=", "videos/", "videos=clip.mp4", "videos=gwm.sh", "videos=videos/"]),
        ("segment ", []),  # places are files, which are the shell's own
        ("segment clip.mp4 o", ["output=", "output=clip.mp4", "output=gwm.sh", "output=videos/"]),
        # bash parts words at an equals sign, and completes what is behind it
        (
            "prepare estimate_flow.estimator =",
            ["raft_large", "raft_small", "neuflow2", "rpknet", "sea_raft_s", "dpflow", "waft_dav2_a2", "dis"],
        ),
        ("submit segment write_objects = t", ["true"]),
        ("prepare videos = cl", []),  # files are then bash's own
    ],
)
def test_bash(words: str, offered: list[str], environment: dict[str, str]) -> None:
    assert asked([*BASH, ASK_BASH, "bash", "gwm", *words.split(" ")], environment) == offered


def test_shells_that_keep_a_word_whole(environment: dict[str, str]) -> None:
    fish = environment | {"_TYPER_COMPLETE_FISH_ACTION": "get-args", "_GWM_COMPLETE": "complete_fish"}
    for word, offered in {"estimate_flow.precision=b": "bfloat16", "videos=c": "clip.mp4"}.items():
        found = asked(["gwm"], fish | {"_TYPER_COMPLETE_ARGS": f"gwm prepare {word}"})
        assert found == [f"{word[:-1]}{offered}"]


def test_completion_loads_no_heavy_library() -> None:
    code = (
        "import sys; from gwm.cli.schema import complete_word\n"
        "class Context: info_name, params = 'train', {}\n"
        "assert len(complete_word(Context(), 'segmenter.')) > 5\n"
        "print(sorted({'torch', 'ray', 'mlflow', 'timm', 'av', 'pyarrow', 'fsspec'} & set(sys.modules)))"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout == "[]\n"
