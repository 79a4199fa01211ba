import json
import re
from pathlib import Path
from typing import Any

import pytest
import yaml

from gwm.common.errors import GwmError
from gwm.common.fingerprint import fingerprint
from gwm.common.limits import MAX_CONFIG_BYTES
from gwm.common.load_config import as_yaml, config_yaml, load_config
from gwm.config import AdaptConfig, EvaluateConfig, PrepareConfig, SegmentConfig, TrainConfig
from gwm.io.config_paths import listed_places

NEEDED = ["videos=in", "output=out"]
ALIASES = ", ".join(["&a0 [x]", *(f"&a{n + 1} [{f'*a{n},' * 10}]" for n in range(10))])
"""Ten levels of tenfold aliases, in 500 bytes."""


def refusal(*words: str, path: str | None = None) -> str:
    with pytest.raises(GwmError) as raised:
        load_config(PrepareConfig, path, words)
    sentence = str(raised.value)
    assert "\n" not in sentence
    return sentence


def test_words_win_over_the_file_the_file_over_what_it_extends_and_that_over_defaults(tmp_path: Path) -> None:
    (tmp_path / "sub").mkdir()
    (tmp_path / "base.yaml").write_text(
        "images: a\nmodel: m\nsegmenter: {num_masks: 3, backbone: {patch_stride_px: 7}}\n"
    )
    (tmp_path / "sub" / "middle.yaml").write_text("extends: ../base.yaml\noutput: b\nnum_steps: 3\n")
    (tmp_path / "sub" / "last.yaml").write_text("extends: middle.yaml\noutput: c\nmax_frames: 9\n")
    words = ["segmenter.num_masks=4", "segmenter.backbone.blocks=[1, 2,5]", "num_steps=5"]
    config = load_config(AdaptConfig, str(tmp_path / "sub" / "last.yaml"), words)
    assert (config.images, config.output, config.num_steps, config.max_frames) == ("a", "c", 5, 9)
    assert (config.segmenter.num_masks, config.segmenter.backbone.patch_stride_px) == (4, 7)
    assert config.segmenter.backbone.blocks == (1, 2, 5)
    assert config.report.num_samples == 12  # a section's own default, not that of its class


@pytest.mark.parametrize(
    "text", ["*.mp4", "0012", "1e5", "on", "[a]", "a=b", "s3://b/k:v", "null.mp4", "a: b", "# no"]
)
def test_texts_stay_as_they_are_and_numbers_are_numbers(text: str, tmp_path: Path) -> None:
    words = [f"flow={text}", "output=o", "optimizer.learning_rate=1e-5", "initial_model=null"]
    config = load_config(TrainConfig, None, words)
    assert (config.flow, config.optimizer.learning_rate, config.initial_model) == (text, 1e-5, None)
    (tmp_path / "written.yaml").write_text(as_yaml(config))
    assert load_config(TrainConfig, str(tmp_path / "written.yaml"), []) == config
    (tmp_path / "by_hand.yaml").write_text("flow: 0012\noutput: on\noptimizer: {learning_rate: 1e-5}\n")
    config = load_config(TrainConfig, str(tmp_path / "by_hand.yaml"), [])
    assert (config.flow, config.output, config.optimizer.learning_rate) == ("0012", "on", 1e-5)


@pytest.mark.parametrize(
    ("word", "said"),
    [
        ("estimate_flow.gap=[1]", "Unknown key 'estimate_flow.gap': did you mean 'estimate_flow.gaps'?"),
        ("outptu=x", "Unknown key 'outptu': did you mean 'output'?"),
        ("decode.zzz=1", "Unknown key 'decode.zzz': choose clip_column, clip_frames, end_s, fps,"),
        ("decode=1", "'decode' is a section"),
        ("decode.stride=fast", "Wrong value for 'decode.stride': Input should be a valid integer"),
        (
            "estimate_flow.estimator=raft",
            "must be raft_large, raft_small, neuflow2, rpknet, sea_raft_s, dpflow, waft_dav2_a2, dis or a "
            "package.module:name, not raft.",
        ),
        ("estimate_flow.gaps=[1,x]", "Wrong value for 'estimate_flow.gaps.1'"),
        ("decode.stride", "Expected key=value, got 'decode.stride'."),
        ("decode.stride=0", "Impossible value in decode: stride must be at least 1, not 0."),
        ("output=???", "Give output=, on the command line or in a file."),
    ],
)
def test_a_wrong_word_gets_one_sentence(word: str, said: str) -> None:
    assert said in refusal(*NEEDED, word)


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("estimate_flow: {gap: [1]}", "did you mean 'estimate_flow.gaps'?"),
        ("vidoes: a", "did you mean 'videos'?"),
        (
            "segmenter: {num_masks: 4}\nnum_steps: 8",
            "c.yaml, and that this file is not the config of another",
        ),
        ("decode:\n  stride: fast\n", "Wrong value for 'decode.stride'"),
        ("videos: a\na: [", "c.yaml, line 2: "),
        ("videos: a\nvideos: b\n", "videos is there twice"),
        ("- 1\n- 2\n", "is not a configuration"),
        ("extends: no.yaml", "no.yaml: No such file or directory."),
        ("extends: c.yaml", "extends itself"),
        ("extends: [a, b]", "extends must name one file"),
        ("videos: {a: b}", "'videos' is an option, not a section"),
        ("videos: a\n---\noutput: b", "expected a single document"),
        ("Videos: a", "did you mean 'videos'?"),
        ("decode:\n\tstride: 2", "line 2: while scanning for the next token, found character"),
        pytest.param("#" * MAX_CONFIG_BYTES + "\nprune: true", "larger than 256 KiB, the limit", id="long"),
        pytest.param(f"extends: [{ALIASES}]", "aliases written out, it is larger than 256 KiB", id="aliases"),
        pytest.param("videos: " + "[" * 30 + "]" * 30, "nested more than 20 deep", id="deep"),
        pytest.param("- " * 2000, "nested more than 20 deep", id="very deep"),
        pytest.param("decode: &a {<<: *a}", "nested more than 20 deep", id="circle"),
        ("decode: {stride: '${GWM_NO_VARIABLE}'}", "names 'GWM_NO_VARIABLE', which is no variable"),
    ],
)
def test_a_wrong_file_gets_one_sentence(tmp_path: Path, text: str, said: str) -> None:
    (tmp_path / "c.yaml").write_text(text)
    assert said in refusal(*NEEDED, path=str(tmp_path / "c.yaml"))


CLEAN = "videos: in\ndecode:\n  stride: 2\nestimate_flow:\n  gaps: [1, 2]\nprune: true\n"


@pytest.mark.parametrize(
    "content",
    [
        pytest.param(CLEAN.replace("\n", " \r\n").encode("utf-8-sig"), id="Notepad"),
        pytest.param(CLEAN.encode("utf-16"), id="PowerShell"),
        pytest.param(f"# für Zürich\n{CLEAN}".encode("cp1252"), id="Windows-1252"),
        pytest.param(f"---\n# Café\n\n{CLEAN.replace('true', 'Yes')}...".encode(), id="marks and comments"),
        pytest.param(CLEAN.replace(":\n  ", ".").encode(), id="dotted keys"),
        pytest.param(f"{CLEAN}store:\n#  a: 1\nmax_frames: NULL\npart: ~".encode(), id="nothing given"),
        pytest.param(CLEAN.replace("stride: 2", "<<: {stride: 3}\n  stride: 2").encode(), id="merged"),
        pytest.param(CLEAN.replace("e: 2", "e: &two 2").replace("2]", "*two]").encode(), id="alias"),
        pytest.param(CLEAN.replace("[1, 2]", "!!python/tuple\n  - 1\n  - 2").encode(), id="yaml.dump"),
        pytest.param(json.dumps(yaml.safe_load(CLEAN)).encode(), id="JSON"),
    ],
)
def test_a_file_as_people_save_it_gives_the_clean_ones_config(content: bytes, tmp_path: Path) -> None:
    (tmp_path / "c.yaml").write_bytes(content)
    words = [*NEEDED, "decode.stride=2", "estimate_flow.gaps=[1,2]", "prune=true"]
    expected = load_config(PrepareConfig, None, words)
    assert load_config(PrepareConfig, str(tmp_path / "c.yaml"), ["output=out"]) == expected


def test_a_value_in_another_code_page_is_refused_with_its_line(tmp_path: Path) -> None:
    (tmp_path / "c.yaml").write_bytes("output: out\nvideos: Zürich\n".encode("cp1252"))
    assert re.search(
        "line 2.* is not Unicode; save the file as UTF-8", refusal(path=str(tmp_path / "c.yaml"))
    )


def test_lists_are_lists_in_files_and_arguments(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("c.yaml").write_text("flow:\n- a,1\n- b\noutput: 'null'\nclasses: null\n")
    config = load_config(TrainConfig, "c.yaml", [])
    assert (listed_places(config.flow), config.output, config.classes) == (["a,1", "b"], "null", ())
    config = load_config(TrainConfig, "c.yaml", ["classes=['car, van', driver's seat,\"bus\"]"])
    assert config.classes == ("car, van", "driver's seat", "bus")
    Path("a").mkdir()
    assert [listed_places(text) for text in ("[a]", "[b/c]", "[0-9]")] == [["a"], ["b/c"], ["[0-9]"]]


def test_a_file_of_our_own_is_found_from_anywhere_unless_one_lies_there(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    assert load_config(TrainConfig, "conf/paper/train_joint.yaml", ["flow=f", "output=o"]).num_steps == 20_000
    (tmp_path / "conf").mkdir()
    (tmp_path / "conf" / "train_unet.yaml").write_text("num_steps: 3\n")
    assert load_config(TrainConfig, "conf/train_unet.yaml", ["flow=f", "output=o"]).num_steps == 3
    assert "conf/none.yaml: No such file" in refusal(*NEEDED, path="conf/none.yaml")


def test_a_file_may_name_variables_of_the_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "c.yaml"
    path.write_text("videos: ${GWM_VIDEOS}/in\ndecode: {stride: '${oc.env:GWM_STRIDE}'}\n")
    monkeypatch.setenv("GWM_VIDEOS", "https://user:secret@host")
    monkeypatch.setenv("GWM_STRIDE", "3")
    monkeypatch.setenv("GWM_OUTPUT", "not named, so not used")
    config = load_config(PrepareConfig, str(path), ["output=o"])
    assert (config.videos, config.decode.stride, config.output) == ("https://user:secret@host/in", 3, "o")
    shown = config_yaml(PrepareConfig, str(path), [])
    assert shown.startswith("videos: https://host/in\noutput: ???\n")


MASKFORMER_AS_RESOLVED = (
    "segmenter.architecture=maskformer",
    "segmenter.num_masks=2",
    "segmenter.hidden_channels=64",
    "segmenter.decoder_layers=6",
    "optimizer.learning_rate=1e-3",
    "optimizer.weight_decay=0.01",
    "objective.residual=squared",
    "objective.frame_loss_scale=null",
)
"""A training's fingerprint is taken when each `auto` has a value."""


@pytest.mark.parametrize(
    ("cls", "words", "pinned"),
    [
        (PrepareConfig, ["videos=a", "estimate_flow.iterations=12"], "e4795c99cbe8f98ca8b8068af9c6145a"),
        (TrainConfig, ["flow=a", *MASKFORMER_AS_RESOLVED], "d4c1bb16230496a01caeca12fd3ed843"),
        (
            SegmentConfig,
            ["images=a", "model=m", "refine.method=guided_filter"],
            "8442fbfba70e764da15c665d697e86d8",
        ),
        (
            EvaluateConfig,
            ["dataset=images", "data=a", "refine.method=guided_filter"],
            "39b3ca62211845d3385c59d618dee7d8",
        ),
    ],
)
def test_fingerprints_stay_the_same(cls: type[Any], words: list[str], pinned: str) -> None:
    """Where one changes, outputs of earlier versions are refused: infra/CHANGELOG.md must say so."""
    assert fingerprint(load_config(cls, None, [*words, "output=o"])) == pinned


def test_a_fingerprint_follows_what_decides_a_result() -> None:
    def of(*words: str) -> str:
        return fingerprint(load_config(PrepareConfig, None, ["videos=https://h/a", "output=b", *words]))

    assert of() == of(
        "output=c", "placement.estimate_flow.num_gpus=1", "videos=https://me:secret@h/a?token=1"
    )
    assert len({of(), of("decode.stride=2"), of("estimate_flow.gaps=[-1,1]"), of("videos=c")}) == 4
