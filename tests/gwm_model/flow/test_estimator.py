"""Flow estimators: agreement with torchvision and published flow, sign and axes, clips, sizes, weights."""

import os
from pathlib import Path
from urllib.error import URLError

import cv2
import numpy as np
import pytest
import torch
from safetensors.torch import save_file
from torchvision.models.optical_flow import Raft_Small_Weights, raft_large, raft_small

from gwm_model.flow import raft, raft_updates
from gwm_model.flow.estimator import load_flow_estimator
from gwm_model.flow.ptlflow_networks import load_network
from gwm_model.flow.raft_weights import load_raft_network
from gwm_model.networks.weights import WeightsError
from tests.helpers.paths import PROJECT

DATA = Path(os.environ.get("GWM_TEST_DATA", PROJECT / "../shared/data"))
SMALL_WEIGHTS = DATA / "weights/raft-small.pth"
LARGE_WEIGHTS = DATA / "weights/raft-sintel-fp16.pth"
needs_weights = pytest.mark.skipif(
    not (SMALL_WEIGHTS.is_file() and LARGE_WEIGHTS.is_file()),
    reason=f"RAFT weights not found in {DATA / 'weights'}",
)


@pytest.fixture(scope="module")
def random_weights(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """Torchvision checkpoints of random networks, by estimator name."""
    torch.manual_seed(0)
    folder = tmp_path_factory.mktemp("weights")
    for name, build in (("raft_small", raft_small), ("raft_large", raft_large)):
        torch.save(build(weights=None).state_dict(), folder / f"{name}.pth")
    return {name: str(folder / f"{name}.pth") for name in ("raft_small", "raft_large")}


def textured_clip(num_frames: int, height: int, width: int, *, dx: int = 0, dy: int = 0) -> torch.Tensor:
    """A smooth random texture that moves by (dx, dy) px each frame: uint8 [T,3,H,W]."""
    generator = np.random.default_rng(0)
    margin = num_frames * max(abs(dx), abs(dy))
    noise = generator.uniform(0, 255, (height + 2 * margin, width + 2 * margin, 3)).astype(np.float32)
    texture = cv2.normalize(cv2.GaussianBlur(noise, (0, 0), 3), None, 0, 255, cv2.NORM_MINMAX).astype(
        np.uint8
    )
    frames = []
    for t in range(num_frames):
        top, left = margin - t * dy, margin - t * dx
        frames.append(texture[top : top + height, left : left + width])
    return torch.from_numpy(np.stack(frames)).permute(0, 3, 1, 2).contiguous()


def read_frames(folder: Path, *numbers: int) -> torch.Tensor:
    frames = [cv2.cvtColor(cv2.imread(str(folder / f"{n:05d}.jpg")), cv2.COLOR_BGR2RGB) for n in numbers]
    return torch.from_numpy(np.stack(frames)).permute(0, 3, 1, 2)


def read_flo(path: Path) -> torch.Tensor:
    """A Middlebury .flo file: magic number, width, height, then (dx, dy) for each pixel."""
    width, height = np.fromfile(path, np.int32, 2, offset=4)
    return torch.from_numpy(np.fromfile(path, np.float32, offset=12).reshape(height, width, 2)).permute(
        2, 0, 1
    )


def torchvision_flow(
    network: torch.nn.Module, first: torch.Tensor, second: torch.Tensor, iterations: int
) -> torch.Tensor:
    """Torchvision's own forward pass for one pair whose sides are multiples of 8."""
    with torch.no_grad():
        pair = [frame[None].float() / 127.5 - 1 for frame in (first, second)]
        return network.eval()(*pair, num_flow_updates=iterations)[-1][0]


@pytest.mark.slow  # the tests below compare the same network with torchvision's, on smaller frames
@needs_weights
def test_published_flow_is_reproduced_within_a_third_of_a_pixel() -> None:
    folder = DATA / "DAVIS2016/JPEGImages/480p/blackswan"
    reference = DATA / "flow_reference/blackswan_00003.flo"
    if not (folder.is_dir() and reference.is_file()):
        pytest.skip(f"DAVIS frames or the reference flow not found in {DATA}")
    estimator = load_flow_estimator("raft_large", str(LARGE_WEIGHTS), iterations=20)
    flow = estimator(read_frames(folder, 3, 4), gaps=(1,), stop=1)[1][0]
    end_point_error_px = torch.linalg.vector_norm(flow - read_flo(reference), dim=0).mean()
    print(f"mean end-point error {end_point_error_px:.4f} px")
    assert end_point_error_px <= 0.35


@needs_weights
@pytest.mark.parametrize(
    ("name", "weights"),
    [("raft_small", SMALL_WEIGHTS), pytest.param("raft_large", LARGE_WEIGHTS, marks=pytest.mark.slow)],
)
def test_all_pairs_equal_torchvision_pair_by_pair(name: str, weights: Path) -> None:
    frames = textured_clip(4, 128, 136, dx=2, dy=1)
    words = {"iterations": 6, "precision": "float32", "pairs_per_batch": 3}
    flows = load_flow_estimator(name, str(weights), **words)(frames, gaps=(1, -1, 2))
    network = load_raft_network(name, str(weights))
    for gap, flow in flows.items():
        for t in range(4):
            if 0 <= t + gap < 4:
                expected = torchvision_flow(network, frames[t], frames[t + gap], 6)
                torch.testing.assert_close(flow[t], expected, atol=1e-3, rtol=0)


@pytest.mark.parametrize("name", ["raft_small", pytest.param("raft_large", marks=pytest.mark.variant)])
def test_flow_that_never_settles_gets_twelve_updates(
    name: str, random_weights: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def flow(**options: int) -> torch.Tensor:
        estimator = load_flow_estimator(name, random_weights[name], precision="float32", **options)
        return estimator(textured_clip(2, 128, 136, dx=2), gaps=(1,))[1][0]

    of_twelve = flow(iterations=12)
    monkeypatch.setattr(raft, "SETTLED_STEP_PX", -1)
    torch.testing.assert_close(flow(), of_twelve, atol=1e-3, rtol=1e-3)
    monkeypatch.setattr(raft_updates, "DENSE_SHARE", 1)
    monkeypatch.setattr(raft, "GATHERED_BYTES", 100_000)
    torch.testing.assert_close(flow(), of_twelve, atol=1e-3, rtol=1e-3)


def with_fast_square(frames: torch.Tensor) -> torch.Tensor:
    """Two frames with a square of 20 px at row 52 and column 40, which moves 24 px to the right."""
    square = textured_clip(1, 20, 20)[0].flip(0) // 2
    frames = frames.clone()
    frames[0, :, 52:72, 40:60] = square
    frames[1, :, 52:72, 64:84] = square
    return frames


@needs_weights
def test_a_small_fast_object_gets_the_updates_that_the_background_does_not_need(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    frames = with_fast_square(textured_clip(2, 128, 192, dx=1))
    look_up, updated_cells = raft._looked_up, []

    def counted(*arguments: torch.Tensor) -> torch.Tensor:
        updated_cells.append(len(arguments[-1]))
        return look_up(*arguments)

    def error_px(**options: int) -> float:
        estimator = load_flow_estimator("raft_large", str(LARGE_WEIGHTS), precision="float32", **options)
        flow = estimator(frames, gaps=(1,))[1][0, :, 54:70, 42:58]
        return float((flow - torch.tensor([24, 0]).view(2, 1, 1)).norm(dim=0).mean())

    monkeypatch.setattr(raft, "_looked_up", counted)
    assert error_px(iterations=3) > 1.5
    num_cells = updated_cells[0]
    assert updated_cells == [num_cells] * 3
    updated_cells.clear()
    assert error_px() < 0.75  # twelve updates everywhere leave 0.6
    assert sum(updated_cells) < 4 * num_cells


@needs_weights
def test_a_pair_that_settles_early_has_the_same_flow_beside_one_that_does_not(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    slow = textured_clip(2, 128, 128, dx=1)
    both = torch.cat([slow, with_fast_square(slow)])
    estimator = load_flow_estimator("raft_small", str(SMALL_WEIGHTS), precision="float32")
    alone = torch.stack([estimator(frames, gaps=(1,))[1][0] for frames in both.split(2)])
    assert torch.equal(estimator(both, gaps=(1,), only=[0, 2])[1], alone)
    monkeypatch.setattr(raft.Raft, "_batch_size", lambda *_: 2)  # as on a GPU
    torch.testing.assert_close(estimator(both, gaps=(1,), only=[0, 2])[1], alone, atol=1e-3, rtol=0)


@needs_weights
def test_bfloat16_settles_close_to_float32() -> None:
    frames = with_fast_square(textured_clip(2, 128, 128, dx=1))
    exact, fast = (
        load_flow_estimator("raft_small", str(SMALL_WEIGHTS), precision=precision)(frames, gaps=(1,))[1][0]
        for precision in ("float32", "bfloat16")
    )
    assert 0 < (exact - fast).abs().mean() < 0.15


@pytest.mark.parametrize("name", ["dis", "raft_small", "raft_large"])
@pytest.mark.parametrize(("dx", "dy"), [(2, 0), (0, 2)])
def test_convention_right_is_plus_x_down_is_plus_y_and_a_gap_of_two_sees_twice_the_motion(
    name: str, dx: int, dy: int
) -> None:
    if name != "dis" and not LARGE_WEIGHTS.is_file():
        pytest.skip(f"RAFT weights not found in {DATA / 'weights'}")
    weights = {"raft_small": str(SMALL_WEIGHTS), "raft_large": str(LARGE_WEIGHTS), "dis": "pretrained"}[name]
    estimator = load_flow_estimator(name, weights, iterations=8)
    flows = estimator(textured_clip(3, 128, 160, dx=dx, dy=dy), gaps=(1, -1, 2))
    for gap, frame in ((1, 0), (-1, 1), (2, 0)):
        found = flows[gap][frame, :, 24:-24, 24:-24].mean(dim=(1, 2))
        torch.testing.assert_close(found, gap * torch.tensor([dx, dy]).float(), atol=0.3, rtol=0)


@pytest.mark.parametrize("name", ["dis", "raft_small"])
def test_a_clip_has_flow_where_its_target_frames_are(name: str, random_weights: dict[str, str]) -> None:
    """NaN elsewhere; frames outside [start, stop) are only targets, and change nothing."""
    estimator = load_flow_estimator(name, random_weights.get(name, "pretrained"), iterations=1)
    clip = textured_clip(5, 64, 72, dx=1)
    whole, owned = estimator(clip, gaps=(1, -2)), estimator(clip, gaps=(1, -2), start=1, stop=4)
    for gap, there in ((1, [0, 1, 2, 3]), (-2, [2, 3, 4])):
        finite = whole[gap].isfinite().flatten(1)
        assert torch.equal(finite.any(1), finite.all(1))
        assert finite.all(1).nonzero()[:, 0].tolist() == there
        torch.testing.assert_close(owned[gap], whole[gap][1:4], atol=1e-4, rtol=0, equal_nan=True)
    assert all(flow.isnan().all() for flow in estimator(clip[:1], gaps=(1, -1)).values())


@pytest.mark.slow
@pytest.mark.parametrize("name", ["dis", "raft_small", "raft_large"])
@pytest.mark.parametrize(("height", "width"), [(130, 71), (11, 200), (1, 1)])
def test_any_frame_size_keeps_its_size(
    name: str, height: int, width: int, random_weights: dict[str, str]
) -> None:
    estimator = load_flow_estimator(name, random_weights.get(name, "pretrained"), iterations=1)
    flow = estimator(torch.randint(0, 256, (2, 3, height, width), dtype=torch.uint8), gaps=(1,))[1]
    assert (flow.shape, flow.dtype) == ((2, 2, height, width), torch.float32)
    assert flow[0].isfinite().all()


def test_dis_flow_does_not_depend_on_the_number_of_threads() -> None:
    frames = textured_clip(2, 240, 320, dx=5, dy=2)
    threads = cv2.getNumThreads()
    flows = []
    try:
        for num_threads in (1, 4):
            cv2.setNumThreads(num_threads)
            flows.append(load_flow_estimator("dis")(frames, gaps=(1,))[1][0])
            assert cv2.getNumThreads() == num_threads
    finally:
        cv2.setNumThreads(threads)
    assert torch.equal(flows[0], flows[1])


def test_bfloat16_stays_close_to_float32() -> None:
    if not SMALL_WEIGHTS.is_file():
        pytest.skip(f"RAFT weights not found in {DATA / 'weights'}")
    frames = textured_clip(2, 128, 160, dx=3)
    exact, fast = (
        load_flow_estimator("raft_small", str(SMALL_WEIGHTS), iterations=8, precision=precision)(
            frames, gaps=(1,)
        )[1][0]
        for precision in ("float32", "bfloat16")
    )
    assert fast.dtype == torch.float32
    assert 0 < (exact - fast).abs().mean() < 0.15


def test_a_device_without_memory_gets_half_the_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    torch.manual_seed(0)
    pair_flow = raft.Raft(raft_small(weights=None), iterations=2, pairs_per_batch=8)
    frames, pairs = textured_clip(6, 128, 128, dx=2), [(t, t + 1) for t in range(5)]
    expected = list(pair_flow(frames, pairs))
    refine, tried = pair_flow._refine, []

    def refine_two(first: torch.Tensor, *others: torch.Tensor) -> torch.Tensor:
        tried.append(len(first))
        if len(first) > 2:
            raise torch.OutOfMemoryError
        return refine(first, *others)

    monkeypatch.setattr(pair_flow, "_refine", refine_two)
    torch.testing.assert_close(list(pair_flow(frames, pairs)), expected, rtol=0, atol=1e-4)
    assert tried == [5, 2, 2, 1]


def test_impossible_requests_are_refused() -> None:
    frames, estimator = torch.zeros(2, 3, 32, 32, dtype=torch.uint8), load_flow_estimator("dis")
    with pytest.raises(ValueError, match="gap of 0"):
        estimator(frames, gaps=(0,))
    for start, stop in ((2, 1), (0, 3), (-1, 2)):
        with pytest.raises(ValueError, match=rf"frames {start} to {stop} are not within a clip of 2 frames"):
            estimator(frames, start=start, stop=stop)
    with pytest.raises(ValueError, match="no flow estimator pwcnet"):
        load_flow_estimator("pwcnet")  # type: ignore[arg-type]


# Newer networks


@pytest.fixture(scope="module")
def newer_weights(tmp_path_factory: pytest.TempPathFactory) -> str:
    """A checkpoint of a random NeuFlow v2, as ptlflow writes them."""
    torch.manual_seed(0)
    path = tmp_path_factory.mktemp("newer") / "neuflow2.ckpt"
    torch.save({"state_dict": load_network("neuflow2", None).state_dict()}, path)
    return str(path)


@pytest.mark.slow
def test_newer_networks_give_the_flow_of_ptlflow(newer_weights: str) -> None:
    frames = textured_clip(4, 144, 176, dx=3)
    estimator = load_flow_estimator("neuflow2", newer_weights, pairs_per_batch=2)
    flows = estimator(frames, gaps=(1,))[1]
    network = load_network("neuflow2", newer_weights).eval()
    with torch.no_grad():
        for first, flow in enumerate(flows[:-1]):
            # As its own reader gives images to it: blue first, 0 to 1.
            pair = frames[first : first + 2].numpy()[None, :, ::-1].astype(np.float32) / 255
            expected = network({"images": torch.from_numpy(pair)})["flows"][0, 0]
            torch.testing.assert_close(flow, expected, atol=1e-2, rtol=1e-3)
    assert estimator(textured_clip(2, 40, 50))[1].shape == (2, 2, 40, 50)
    assert estimator(frames[:1])[1].isnan().all()  # the last frame of a video may be a clip of its own


@pytest.mark.slow
def test_weights_of_newer_networks_that_cannot_be_had(
    random_weights: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(ValueError, match=r"raft_small\.pth is no checkpoint of neuflow2 for ptlflow"):
        load_flow_estimator("neuflow2", random_weights["raft_small"])

    def no_network(*_: object, **__: object) -> None:
        raise URLError("no network")

    monkeypatch.setattr("torch.hub.load_state_dict_from_url", no_network)
    with pytest.raises(ValueError, match=r"no network.*: fetch https://.*neuflow2-mixed.* name the file in"):
        load_flow_estimator("neuflow2")


# Weights


@needs_weights
def test_princeton_file_equals_its_torchvision_and_safetensors_copies(tmp_path: Path) -> None:
    network = load_raft_network("raft_small", str(SMALL_WEIGHTS))
    torch.save({"model": network.state_dict()}, tmp_path / "torchvision.pth")
    save_file(network.state_dict(), tmp_path / "torchvision.safetensors")
    original = load_flow_estimator("raft_small", str(SMALL_WEIGHTS))
    for copy in ("torchvision.pth", "torchvision.safetensors"):
        assert (
            load_flow_estimator("raft_small", str(tmp_path / copy)).weights_sha256 == original.weights_sha256
        )


@needs_weights
def test_the_torchvision_names_of_a_princeton_file_carry_its_values() -> None:
    stored = torch.load(LARGE_WEIGHTS, map_location="cpu", weights_only=True)
    state = load_raft_network("raft_large", str(LARGE_WEIGHTS)).state_dict()
    for ours, theirs in {
        "feature_encoder.convnormrelu.0.weight": "fnet.conv1.weight",
        "context_encoder.layer2.0.downsample.1.running_var": "cnet.layer2.0.norm3.running_var",
        "context_encoder.layer3.1.convnormrelu2.1.bias": "cnet.layer3.1.norm2.bias",
        "update_block.motion_encoder.convcorr2.0.weight": "update_block.encoder.convc2.weight",
        "update_block.recurrent_block.convgru2.convq.bias": "update_block.gru.convq2.bias",
        "mask_predictor.conv.weight": "update_block.mask.2.weight",
    }.items():
        assert torch.equal(state[ours], stored[f"module.{theirs}"].float())


def test_weights_by_name_are_torchvisions(
    tmp_path: Path, random_weights: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    asked = []

    def download(url: str, destination: str, hash_prefix: str, **_: object) -> None:
        asked.append(url)
        assert hash_prefix in url
        Path(destination).write_bytes(Path(random_weights["raft_small"]).read_bytes())

    monkeypatch.setattr(torch.hub, "get_dir", tmp_path.as_posix)
    monkeypatch.setattr(torch.hub, "download_url_to_file", download)
    for weights in ("pretrained", "C_T_V1", "Raft_Small_Weights.C_T_V2"):  # the last is the first
        load_flow_estimator("raft_small", weights)
    assert asked == [Raft_Small_Weights.DEFAULT.url, Raft_Small_Weights.C_T_V1.url]


def test_weights_by_url_are_fetched_once(
    tmp_path: Path, random_weights: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    asked = []

    def download(url: str, destination: str, *args: object, **kwargs: object) -> None:
        asked.append(url)
        state = torch.load(random_weights["raft_small"], weights_only=True)
        if url.endswith(".safetensors"):
            save_file(state, destination)
        else:
            torch.save(state, destination)

    monkeypatch.setattr(torch.hub, "download_url_to_file", download)
    monkeypatch.setattr(torch.hub, "get_dir", lambda: str(tmp_path))
    urls = ["https://example.org/small.pth", "https://example.org/small.safetensors"]
    hashes = {load_flow_estimator("raft_small", url).weights_sha256 for url in [*urls, *urls]}
    assert asked == urls
    assert hashes == {load_flow_estimator("raft_small", random_weights["raft_small"]).weights_sha256}


@pytest.mark.parametrize("answer", ["is a web page", "cannot be downloaded: connection refused"])
def test_a_download_that_fails_is_named_and_not_kept(
    answer: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def download(url: str, destination: str, *args: object, **kwargs: object) -> None:
        if "refused" in answer:
            raise URLError("connection refused")
        Path(destination).write_text("<html>Too many requests</html>")

    monkeypatch.setattr(torch.hub, "download_url_to_file", download)
    monkeypatch.setattr(torch.hub, "get_dir", lambda: str(tmp_path))
    with pytest.raises(WeightsError, match=answer):
        load_flow_estimator("raft_small", "https://example.org/small.pth")
    assert not [path for path in tmp_path.rglob("*") if path.is_file()]


def broken_file(folder: Path, kind: str, random_weights: dict[str, str]) -> str:
    """The path of something that is not a usable raft_large checkpoint."""
    complete = Path(random_weights["raft_large"])
    texts = {
        "web page": b"<!doctype html><title>Sign in</title>",
        "lfs pointer": b"version https://git-lfs.github.com/spec/v1\noid sha256:00\nsize 1\n",
        "empty": b"",
        "cut off": complete.read_bytes()[:100_000],
    }
    objects = {
        "raft_small": lambda: torch.load(random_weights["raft_small"], weights_only=True),
        "pickled network": lambda: raft_small(weights=None),
        "other network": lambda: {"conv.weight": torch.zeros(3)},
        "list": lambda: [torch.zeros(3)],
        "incomplete": lambda: dict([*torch.load(complete, weights_only=True).items()][:-1]),
    }
    path = folder / f"{kind}.pth"
    if kind in texts:
        path.write_bytes(texts[kind])
    elif kind in objects:
        torch.save(objects[kind](), path)
    elif kind == "safetensors":
        path = path.with_suffix(".safetensors")
        path.write_bytes(b"\x00\x01\x02")
    return str(folder if kind == "folder" else path)


@pytest.mark.parametrize(
    ("kind", "message"),
    [
        ("raft_small", "looks like raft_small"),
        ("missing", "neither a file nor a torchvision weights name"),
        ("folder", "is a folder"),
        ("web page", "is a web page"),
        ("lfs pointer", "Git LFS pointer"),
        ("empty", "not a readable torch checkpoint"),
        ("cut off", "not a readable torch checkpoint"),
        ("pickled network", "pickled objects other than tensors"),
        ("other network", "does not look like a RAFT checkpoint"),
        ("list", "no plain mapping"),
        ("incomplete", "changed or incomplete RAFT checkpoint.*1 tensors missing"),
        ("safetensors", "not a readable safetensors file"),
    ],
)
def test_weights_that_do_not_fit_say_what_they_are(
    kind: str, message: str, tmp_path: Path, random_weights: dict[str, str]
) -> None:
    with pytest.raises(WeightsError, match=message) as caught:
        load_flow_estimator("raft_large", broken_file(tmp_path, kind, random_weights))
    assert "\n" not in str(caught.value)
