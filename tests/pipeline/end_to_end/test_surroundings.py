"""What gwm leaves alone around it: Python files of the folder in which it is called, and all other machines."""

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import cv2
import pytest

from gwm.extras.demo.scenes import render_scene, write_video
from tests.helpers.few_workers import WORDS

# Each Python process that has it on its path writes down whom it would speak to outside this machine, and may not.
RECORDER = """
import sys

def refuse(event, values):
    if event in ("socket.connect", "socket.sendto", "socket.sendmsg"):
        values = values[1] if isinstance(values[1], tuple) else ()  # others are sockets of this machine
    elif event not in ("socket.getaddrinfo", "socket.gethostbyname"):
        return
    host = values[0].decode() if values and isinstance(values[0], bytes) else values and values[0]
    if isinstance(host, str) and host not in ("", "localhost", "::", "::1") and not host.startswith("127."):
        with open({attempts!r}, "a") as file:
            file.write(f"{{host}} by {{sys.argv[0]}}\\n")
        raise OSError(f"{{host}} is not this machine")

sys.addaudithook(refuse)
"""


@pytest.fixture
def attempts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[], list[str]]:
    """Whom processes of this test wanted to speak to; no attempt gets as far as a socket."""
    log, recorder = tmp_path / "attempts", tmp_path / "recorder"
    recorder.mkdir()
    (recorder / "sitecustomize.py").write_text(RECORDER.format(attempts=str(log)))
    monkeypatch.setenv(
        "PYTHONPATH", f"{recorder}{os.pathsep}{os.environ.get('PYTHONPATH', '')}".rstrip(os.pathsep)
    )
    # An event without a call: it shows that the recorder works.
    trial = "import sys; sys.audit('socket.getaddrinfo', 'trial.invalid', 80, 0, 0, 0)"
    assert subprocess.run([sys.executable, "-c", trial], capture_output=True, check=False).returncode == 1
    assert log.read_text() == "trial.invalid by -c\n"
    log.write_text("")
    return lambda: log.read_text().splitlines()


@pytest.mark.slow
def test_a_command_executes_no_file_of_its_folder_and_asks_no_other_machine(
    tiny_model: str, attempts: Callable[[], list[str]], tmp_path: Path
) -> None:
    """With a video, Ray starts; the home folder is that of a fresh machine, where Ray's defaults would ask clouds."""
    here, home = tmp_path / "here", tmp_path / "home"
    (here / "photos").mkdir(parents=True)
    home.mkdir()
    for name in ("pipeline", "gwm", "config", "types"):
        (here / f"{name}.py").write_text(f"print('{name}.py is executed', flush=True)\nraise SystemExit(3)\n")
    frames = render_scene(0, num_frames=6, height_px=48, width_px=64).frames
    write_video(str(here / "photos" / "video.mp4"), frames)
    for number in (0, 1):
        cv2.imwrite(str(here / "photos" / f"{number}.jpg"), frames[number])

    command = [str(Path(sys.executable).with_name("gwm")), "segment", "photos", "masks"]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("RAY_")}
    done = subprocess.run(
        [*command, f"model={tiny_model}", "refine.method=none", *WORDS["segment"]],
        capture_output=True,
        text=True,
        check=False,
        cwd=here,
        env=environment | {"HOME": str(home)},
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "is executed" not in done.stdout + done.stderr
    assert {"0.png", "1.png", "video.mp4"} <= {path.name for path in (here / "masks").iterdir()}
    assert attempts() == []
