import json
import shutil
import sys

import cv2
import numpy as np
import pyarrow.parquet as pq
import pytest

from gwm.common.errors import GwmError
from gwm.config import EvaluateConfig, TrackingConfig
from gwm.extras.demo.scenes import render_scene, write_davis_layout
from gwm.extras.evaluate.evaluate import evaluate
from gwm_model.config import RefineConfig
from tests.helpers import few_workers


@pytest.mark.slow
@pytest.mark.parametrize("method", ["matnet", "cut"])
def test_official_scores_of_published_masks(without_ray, test_data, tmp_path, capsys, method):
    """Every per-frame J and F that the DAVIS leaderboard lists (3 decimals, all frames but the ends)."""
    published = test_data / "davis_published"
    config = EvaluateConfig(
        dataset="davis2016",
        data=str(test_data / "DAVIS2016"),
        masks=str(published / f"{method}.zip"),
        output=str(tmp_path / "scores"),
        protocol="official",
    )
    summary = evaluate(config)
    assert "8 of the 20 sequences of davis2016 are not in" in capsys.readouterr().err
    table = pq.read_table(tmp_path / "scores" / "scores.parquet").to_pandas()
    official = json.loads((published / f"{method}_scores.json").read_text())
    assert set(table["sequence"]) == set(official)
    assert len(table) == 753
    for name, frames in table.groupby("sequence"):
        listed = np.array(official[name]["J"], float)
        assert frames["frame_index"].tolist() == list(range(1, len(listed) + 1))
        assert np.abs(frames["j"].to_numpy() - listed).max() <= 0.001
        assert np.abs(frames["f"].to_numpy() - np.array(official[name]["F"], float)).max() <= 0.003
        assert summary["sequences"][name] == pytest.approx(listed.mean(), abs=0.001)
    means = [np.array(scores["J"], float).mean() for scores in official.values()]
    assert summary["j_mean"] == pytest.approx(np.mean(means), abs=0.001)
    assert summary == json.loads((tmp_path / "scores" / "summary.json").read_text())


@pytest.fixture
def scenes(tmp_path, tiny_model):
    """Two rendered scenes to score a model on."""
    size = {"num_frames": 8, "height_px": 60, "width_px": 108}
    write_davis_layout(tmp_path / "data", {f"s{n}": render_scene(n, **size) for n in (1, 2)})

    def config(**values):
        given = {"dataset": "davis2016", "data": str(tmp_path / "data"), "model": tiny_model, **values}
        return EvaluateConfig(output=str(tmp_path / "scores"), placement=few_workers.EVALUATE, **given)

    return config


@pytest.mark.slow
def test_a_model_gets_a_table_of_all_protocols(ray_local, scenes, tmp_path):
    summary = evaluate(scenes(protocol="paper"))
    table = pq.read_table(tmp_path / "scores" / "scores.parquet")
    assert table["frame_index"].to_pylist() == [1, 2, 3, 4, 5, 6] * 2
    assert (summary["protocol"], summary["frames"], set(summary["sequences"])) == ("paper", 10, {"s1", "s2"})
    protocols = summary["protocols"]
    assert protocols["oracle"]["j_mean"] >= protocols["paper"]["j_mean"] == summary["j_mean"]
    assert protocols["label_free"]["num_frames"] == {"s1": 6, "s2": 6}
    report = (tmp_path / "scores/report.html").read_text()
    assert report.count("<figure") == 10
    assert report.count('src="data:image/jpeg') == 10 * 4  # image, regions, mask, ground truth
    assert all(f"<title>{protocol}</title>" in report for protocol in protocols)


@pytest.mark.slow
def test_a_deleted_sequence_leaves_no_score_in_the_newest_mlflow_run(without_ray, scenes, tmp_path):
    from mlflow import MlflowClient

    tracking = TrackingConfig(uri=f"sqlite:///{tmp_path}/runs.db", system_metrics=False)
    masks = shutil.copytree(tmp_path / "data/Annotations/480p", tmp_path / "masks")
    config = scenes(model=None, masks=str(masks), protocol="official", tracking=tracking)
    evaluate(config)
    evaluate(config)
    for folder in ("JPEGImages", "Annotations"):
        shutil.rmtree(tmp_path / "data" / folder / "480p/s2")
    for listed in (tmp_path / "data").rglob("*.txt"):
        listed.write_text("".join(line for line in listed.read_text().splitlines(True) if "s2" not in line))
    evaluate(config)
    client = MlflowClient(tracking.uri)
    runs = client.search_runs([client.get_experiment_by_name("gwm").experiment_id])
    scored = [{name for name in run.data.metrics if name.startswith("j_official/")} for run in runs]
    assert scored == [{"j_official/s1"}, {"j_official/s1", "j_official/s2"}]


def test_what_cannot_be_scored_is_one_sentence(without_ray, scenes, tmp_path, monkeypatch):
    (tmp_path / "masks/other").mkdir(parents=True)
    cv2.imwrite(str(tmp_path / "masks/other/00001.png"), np.zeros((4, 4), np.uint8))
    with pytest.raises(GwmError, match="holds no mask of s1/00001"):
        evaluate(scenes(model=None, masks=str(tmp_path / "masks")))
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "pydensecrf", None)  # as Python has a module that is not there
        with pytest.raises(GwmError, match=r"refine\.method=crf needs pydensecrf2"):
            evaluate(scenes(refine=RefineConfig(method="crf")))
    assert not (tmp_path / "scores").exists()
    (tmp_path / "data/JPEGImages/480p/s1/00003.jpg").write_bytes(b"broken")
    with pytest.raises(GwmError, match=r"s1 cannot be scored: .*00003.jpg is not an image"):
        evaluate(scenes())
    assert not (tmp_path / "scores" / "summary.json").exists()


@pytest.mark.slow
def test_single_images_get_the_statistics_of_their_benchmarks(without_ray, scenes, tmp_path):
    """More images than a row has, so that the maximum of F_beta is one over several rows."""
    generator = np.random.default_rng(0)
    for folder in ("images", "masks"):
        (tmp_path / folder).mkdir()
    for number in range(66):
        picture = cv2.GaussianBlur(generator.integers(0, 255, (40, 50, 3), np.uint8), (9, 9), 4)
        cv2.imwrite(str(tmp_path / f"images/i{number}.png"), picture)
        cv2.imwrite(str(tmp_path / f"masks/i{number}.png"), 255 * (picture[..., 0] > 128).astype(np.uint8))
    summary = evaluate(scenes(dataset="images", data=str(tmp_path)))
    table = pq.read_table(tmp_path / "scores" / "scores.parquet")
    assert table.num_rows == summary["frames"] == 66
    curves = np.array(table["f_beta_curve"].to_pylist())
    assert summary["max_f_beta"] == pytest.approx(curves.mean(0).max())
    for name in ("accuracy", "f_beta"):
        assert summary[name] == pytest.approx(np.mean(table[name]))
