"""Any options give a config or one sentence, and what gwm writes of them is read back."""

from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gwm.cli.places import with_keys
from gwm.cli.schema import CONFIGS
from gwm.common.errors import GwmError
from gwm.common.list_syntax import join_list, split_list
from gwm.common.load_config import as_yaml, config_yaml, load_config, merged_values, python_options
from gwm.config import TrainConfig
from tests.helpers import properties

SEEDED = properties.seeded(40)
KEYS = {command: sorted(python_options(merged_values(cls, None, []))) for command, cls in CONFIGS.items()}
NUMBERS = ("0", "1", "-1", "0.5", "1e400", "nan", "9" * 30, "1/0", "2/3", "12:00")
NAMES = ("a", "auto", "true", "null", "none", "???", "s3://", "é", "\x85", "\udcff")
MARKS = (*"[](){},'\"\\/=.: \n\t#*", "${", "&a ", "*a", "<<: ", "- ", "? ", "!!set ", "extends: ", "---\n")
TEXTS = st.lists(st.sampled_from((*NUMBERS, *NAMES, *MARKS)) | st.text(max_size=2), max_size=6).map("".join)
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | TEXTS,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXTS, inner, max_size=2),
    max_leaves=4,
)


@pytest.fixture(scope="module")
def file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("options") / "config.yaml"


def options(command: str, values: st.SearchStrategy[Any]) -> st.SearchStrategy[dict[str, Any]]:
    return st.dictionaries(st.sampled_from(KEYS[command]), values, max_size=2)


@SEEDED
@given(command=st.sampled_from(sorted(CONFIGS)), data=st.data())
def test_any_arguments_give_a_config_or_a_refusal(command: str, data: st.DataObject) -> None:
    words = [f"{key}={value}" for key, value in data.draw(options(command, TEXTS)).items()]
    words += data.draw(st.lists(TEXTS, max_size=2))
    with suppress(GwmError):
        typed = with_keys(command, [word.replace("\0", "").replace("://", "") for word in words])
        assert "output: " in config_yaml(CONFIGS[command], None, typed)


@SEEDED
@given(command=st.sampled_from(sorted(CONFIGS)), data=st.data())
def test_any_python_values_give_a_config_or_a_refusal(command: str, data: st.DataObject) -> None:
    needed = {
        key: "cutouts" for key, value in merged_values(CONFIGS[command], None, []).items() if value == "???"
    }
    values = python_options(needed | data.draw(options(command, VALUES)))
    with suppress(GwmError):
        assert isinstance(load_config(CONFIGS[command], None, [], values), CONFIGS[command])


@SEEDED
@given(lines=options("train", TEXTS), end=TEXTS)
def test_any_file_gives_a_config_or_one_line(file: Path, lines: dict[str, str], end: str) -> None:
    text = "".join(f"{key}: {value}\n" for key, value in lines.items()) + end
    file.write_text(text, errors="surrogateescape")
    try:
        outcome = load_config(TrainConfig, str(file), ["flow=f", "output=o"]).output
    except GwmError as error:
        outcome = str(error)
    assert outcome.isprintable()


@SEEDED
@given(
    names=st.lists(
        TEXTS.filter(lambda text: text not in ("", "???") and "${" not in text), min_size=1, max_size=3
    )
)
def test_what_is_written_is_read_back(file: Path, names: list[str]) -> None:
    assert split_list(join_list(names)) == names
    config = load_config(TrainConfig, None, [], {"flow": names, "output": names[0], "classes": names})
    assert (config.output, [*config.classes]) == (names[0], names)
    file.write_text(as_yaml(config))
    assert asdict(load_config(TrainConfig, str(file), [])) == asdict(config)
