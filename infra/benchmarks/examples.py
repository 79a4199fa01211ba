"""J with 0, 1, 5 and 15 example masks, on the images that the report names first; all other images are scored.

    python infra/benchmarks/examples.py WORK [SET[:COUNT,COUNT] ...] [sam] [refit]

`sam` compares refine.method=sam2 with the default on ECSSD, and `refit` times the page's Learn on 400 photographs.
"""

import html
import json
import re
import resource
import shutil
import sys
import time
from pathlib import Path
from typing import Any
from unittest import mock

import cv2
import numpy as np
import pyarrow.parquet as pq
from common import DATA, report, rounded
from quality import cache_calls, features_of, gwm

from gwm.extras.evaluate.metrics import boundary_f, jaccard
from gwm.extras.review.review import ReviewConfig, open_session
from gwm.formats.rle import decode_mask
from gwm_model.networks.backbone import Backbone

SETS = ("polyps", "wounds", "defects", "camouflage", "cells", "ECSSD")


def folder_of(name: str) -> Path:
    return DATA / name if name == "ECSSD" else DATA / "domains" / name


def truth_of(name: str, source: str) -> Path:
    return folder_of(name) / "masks" / f"{Path(source).stem}.png"


def scores(name: str, output: Path, *words: str, score: Any = jaccard) -> dict[str, float]:
    """The score of each image, in per cent."""
    gwm("segment", folder_of(name) / "images", output, "frames=false", "write_files=false", *words)
    return {
        row["source"]: 100
        * score(
            decode_mask(row["mask_rle"], row["height_px"], row["width_px"]),
            np.asarray(cv2.imread(str(truth_of(name, row["source"])), cv2.IMREAD_GRAYSCALE)) > 127,
        )
        for row in pq.read_table(output / "shards").to_pylist()
    }


def with_examples(name: str, counts: list[int], work: Path) -> None:
    before = scores(name, work / name)
    listed = (work / name / "report.html").read_text().partition('id="to-label"')[2].partition("</ol>")[0]
    suggested = [*map(html.unescape, re.findall(r"<li>(.*)</li>", listed))]
    for count in counts:
        (examples := work / f"{name}-{count}-examples").mkdir(exist_ok=True)
        for source in suggested[:count]:
            shutil.copyfile(truth_of(name, source), examples / truth_of(name, source).name)
        words, output = (
            (f"model={work / name}/model", f"examples={examples}", "report.num_samples=0"),
            work / f"{name}-{count}",
        )
        after, others = scores(name, output, *words), sorted(before.keys() - suggested[:count])
        model = json.loads((output / "model/segmenter.json").read_text())
        details = {key: model["examples"][key] for key in ("j_expected", "is_fitted", "steps_off")}
        without = rounded(without=float(np.mean([before[each] for each in others])))
        j = float(np.mean([after[each] for each in others]))
        report(
            "examples",
            f"{name}, {count}",
            "J",
            j,
            **without,
            **details,
            height_px=model["segmenter"]["height_px"],
        )


def sam(work: Path) -> None:
    scores("ECSSD", work / "ECSSD")
    for method in ("guided_filter", "sam2"):
        words = (f"model={work}/ECSSD/model", f"refine.method={method}", "report.num_samples=0")
        began = time.process_time()
        j = np.mean([*scores("ECSSD", work / method, *words).values()])
        seconds = time.process_time() - began
        f = np.mean([*scores("ECSSD", work / method, *words, score=boundary_f).values()])
        report("examples", f"ECSSD, {method}", "F", float(f), **rounded(j=float(j), cpu_seconds=seconds))


def refit(work: Path) -> None:
    """The wounds four times, with 15 examples: small objects, for which the larger inputs are tried."""
    for copy in "abcd":
        shutil.copytree(folder_of("wounds") / "images", work / "400" / copy, dirs_exist_ok=True)
    for name in sorted(path.name for path in (work / "400/a").iterdir())[:4]:
        shutil.copyfile(work / "400/a" / name, work / "400" / f"more-{name}")
    scores("wounds", work / "wounds")
    gwm("segment", work / "400/a", work / "400-masks", f"model={work}/wounds/model", "frames=false")
    shutil.copytree(work / "wounds-15-examples", work / "400-masks-examples/a", dirs_exist_ok=True)
    began = time.perf_counter()
    session = open_session(ReviewConfig(masks=str(work / "400-masks"), images=str(work / "400")))
    session.get_ready()
    ready = time.perf_counter()
    compared = session.learn()["compared"]
    learned = time.perf_counter()
    for picture in compared:
        session.compared(picture["id"], is_after=True)
    details = rounded(before_it_s=ready - began, four_new_masks_s=time.perf_counter() - learned)
    report("examples", "refit, 400 images", "seconds", learned - ready, at_most=10, **details)
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e9
    report("examples", "refit, 400 images", "GB of the process, at most", peak, at_most=2)


def main() -> None:
    """Prints a row for each set and count."""
    (work := Path(sys.argv[1]).absolute()).mkdir(exist_ok=True)
    for case in sys.argv[2:] or (*SETS, "sam", "refit"):
        name, _, counts = case.partition(":")
        if name in SETS:
            with mock.patch.object(Backbone, "forward", Backbone.forward):
                cache_calls(Backbone, "forward", work / "features", features_of)
                with_examples(name, [*map(int, (counts or "1,5,15").split(","))], work)
        else:
            {"sam": sam, "refit": refit}[name](work)


if __name__ == "__main__":
    main()
