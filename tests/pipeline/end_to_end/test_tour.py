"""What the tour left: datasets, a model, scores, reports, MLflow's runs, and nowhere a secret. See tour.py."""

import json
import math
import os
from io import BytesIO
from itertools import chain
from pathlib import Path

import mlflow
import pyarrow.parquet as pq
import pytest
import ray

from gwm.cli.main import main
from gwm.common.errors import DONE, PARTIAL
from gwm.formats.dataset import Dataset
from gwm.io import storage
from tests.helpers.tour import (
    CLIP_FRAMES,
    EXPERIMENT,
    NUM_CLIPS,
    NUM_FRAMES,
    SECRETS,
    SEQUENCES,
    Tour,
    words,
)

COMMANDS = {"prepare": "flow", "train": "model", "segment": "masks", "evaluate": "scores"}


def test_each_command_does_its_units_and_its_exit_code_tells_of_the_broken_video(tour: Tour) -> None:
    codes = {command: answer.code for command, answer in tour.first.items()}
    expected = {"prepare": PARTIAL, "train": DONE, "segment": PARTIAL, "evaluate": DONE, "export": DONE}
    assert codes == expected, tour.first
    for command, folder in COMMANDS.items():
        answer = tour.first[command]
        assert answer.summary["units"]["quarantined"] == (answer.code == PARTIAL)
        stored = json.loads(tour.left[f"{folder}/summary.json"])
        assert stored == {key: value for key, value in answer.summary.items() if key != "next"}
        assert "Traceback" not in answer.err
    assert tour.first["prepare"].summary["units"]["done"] == NUM_CLIPS
    following = {command: answer.summary["next"] for command, answer in tour.first.items()}
    assert following["prepare"] == f"gwm train {tour.at('flow')} {tour.at('flow-model')}"
    assert following["train"].startswith(f"gwm segment {tour.at('videos')} {tour.at('videos-masks')} model=")
    assert following["segment"] == f"open {tour.at('masks/report.html')}"
    assert tour.first["prepare"].summary["rows"] == NUM_CLIPS * CLIP_FRAMES
    for folder in ("flow", "masks"):
        (record,) = Dataset.read(tour.at(folder), kind=folder).quarantined()
        assert record["source"] == "broken.mp4"
        assert "is not a video" in record["reason"]
        assert main(["verify", tour.at(folder)]) == DONE


def test_the_label_stage_gives_each_unit_a_task_and_leaves_nothing_to_the_ranks(tour: Tour) -> None:
    assert [*tour.label_pages.values()] == [1] * NUM_CLIPS
    before, after = tour.label_files
    assert after == before != [], "a rank writes the labels that it computes"
    assert not [name for name in tour.left if name.startswith("model/labels/")]


def test_the_default_model_is_validated_and_scores_its_objects(tour: Tour) -> None:
    summary = tour.first["train"].summary
    assert math.isfinite(summary["loss"])
    assert (summary["steps"], summary["held_out"]["videos"]) == (4, len(SEQUENCES))
    tables = (pq.read_table(BytesIO(shard)) for shard in shards(tour.at("masks")))
    scores = [score for table in tables for score in table["object_score"].to_pylist()]
    assert len(scores) == len(SEQUENCES) * NUM_FRAMES
    assert all(0 <= score <= 1 for score in scores)


def test_a_rerun_does_nothing_again(tour: Tour) -> None:
    for command, answer in tour.again.items():
        first = tour.first[command]
        assert answer.code == first.code
        assert answer.summary["units"] == first.summary["units"] | {
            "done": 0,
            "skipped": first.summary["units"]["done"],
        }
    now = tour.files()
    rewritten = ("summary.json", "progress.json", "report.html")
    # `gwm verify` tidies the ledger, and a rewritten file gets a new receipt.
    changing = ("/ledger/", "/.gwm_files/")
    left = {name: data for name, data in tour.left.items() if not any(each in name for each in changing)}
    assert {
        name for name, data in left.items() if data != now[name] and not name.endswith(rewritten)
    } == set()


def shards(url: str) -> list[bytes]:
    return sorted(storage.read_bytes(shard) for shard in Dataset(url=url).shards())


def test_shards_are_those_that_one_process_makes_on_a_local_disk(
    tour: Tour, without_ray: None, tmp_path: Path
) -> None:
    """Without Ray: the same bytes."""
    for command in ("prepare", "segment"):
        output = tmp_path / COMMANDS[command]
        here = [str(tour.material / "videos"), str(output)]
        assert main([command, *here, *words(tour)[command][2:]]) == PARTIAL
        assert shards(str(output)) == shards(tour.at(COMMANDS[command]))


def test_two_ranks_on_ray_learn_what_one_process_learns(
    tour: Tour, without_ray: None, tmp_path: Path
) -> None:
    flow, _, *options = words(tour)["train"]
    assert main(["train", flow, str(tmp_path / "model"), *options, "num_workers=1"]) == DONE
    alone, together = (
        [entry["loss"] for entry in json.loads(metrics)]
        for metrics in ((tmp_path / "model/metrics.json").read_bytes(), tour.left["model/metrics.json"])
    )
    assert len(alone) == 2
    assert together == pytest.approx(alone, rel=1e-3)


def test_reports_films_and_scores_are_there_to_look_at(tour: Tour) -> None:
    films = [f"{sequence}.mp4" for sequence in SEQUENCES]
    assert set(films) <= tour.files("masks").keys()
    masks, scores = (tour.files(folder)["report.html"].decode() for folder in ("masks", "scores"))
    assert masks.count("<figure") == len(SEQUENCES) * NUM_FRAMES
    assert all(text in masks for text in ("broken.mp4", "is not a video", *SEQUENCES, *films))
    summary = tour.first["evaluate"].summary
    assert set(summary["sequences"]) == set(SEQUENCES)
    assert 0 <= summary["j_mean"] <= 1
    assert all(sequence in scores for sequence in SEQUENCES)
    exported = json.loads(storage.read_bytes(tour.at("coco.json")))
    assert len(exported["images"]) == len(SEQUENCES) * NUM_FRAMES


def test_mlflow_has_a_finished_run_of_each_command_and_they_lead_from_one_to_the_next(
    tour: Tour, mlflow_server: str
) -> None:
    """By the flow that prepare wrote and train read, train's model, and the masks that evaluate scored."""
    client = mlflow.MlflowClient(tracking_uri=mlflow_server)
    found = client.search_runs([client.get_experiment_by_name(EXPERIMENT).experiment_id])
    runs = {run.data.tags["gwm.command"]: client.get_run(run.info.run_id) for run in found}
    assert runs.keys() == COMMANDS.keys()
    assert len(found) == len(runs)  # a rerun goes on with the run that is there
    assert {run.info.status for run in runs.values()} == {"FINISHED"}
    assert all(run.data.metrics for run in runs.values())
    assert runs["prepare"].data.params["estimate_flow.estimator"] == "dis"
    assert "loss" in runs["train"].data.metrics

    def datasets(command: str, context: str) -> set[str]:
        used = runs[command].inputs.dataset_inputs
        return {one.dataset.digest for one in used if [tag.value for tag in one.tags] == [context]}

    assert datasets("prepare", "output") == datasets("train", "training") != set()
    assert datasets("segment", "output") == datasets("evaluate", "evaluation") != set()
    (trained,) = runs["train"].outputs.model_outputs
    for command in ("segment", "evaluate"):
        assert {used.model_id for used in runs[command].inputs.model_inputs} == {trained.model_id}
    scores = {metric.key: metric.value for metric in client.get_logged_model(trained.model_id).metrics}
    assert scores["j_official"] == tour.first["evaluate"].summary["j_mean"]


def test_no_secret_is_in_any_file_message_record_or_log(tour: Tour, mlflow_store: Path) -> None:
    said = {name: f"{answer}".encode() for name, answer in chain(tour.first.items(), tour.again.items())}
    ray_logs = Path(ray._private.worker._global_node.get_session_dir_path()) / "logs"
    files = [path for folder in (mlflow_store, ray_logs) for path in folder.rglob("*") if path.is_file()]
    places = said | tour.files() | {str(path): path.read_bytes() for path in files}
    assert len(files) > 20
    secrets = [*SECRETS.values(), os.environ["AWS_SECRET_ACCESS_KEY"]]
    assert [(place, one) for place, data in places.items() for one in secrets if one.encode() in data] == []
