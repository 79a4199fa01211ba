import json
from typing import Any

import pytest
import yaml
from jsonschema import Draft202012Validator

from gwm.cli.main import main
from gwm.cli.schema import CONFIGS, SERVERS, config_class, schema_json
from gwm.common.errors import GwmError
from gwm.common.load_config import config_yaml


@pytest.mark.parametrize("command", CONFIGS)
def test_a_schema_takes_every_value_of_its_command_and_no_other(command: str) -> None:
    validator = Draft202012Validator(json.loads(schema_json(command)))
    validator.check_schema(validator.schema)
    values = yaml.safe_load(config_yaml(CONFIGS[command], None, []))
    assert validator.is_valid(values | {"extends": "other.yaml"})
    assert validator.is_valid({})  # words may give the rest
    wrong: list[dict[str, Any]] = [{"ouput": "x"}, {"decode": 3}, {"output": 3}]
    assert not any(validator.is_valid(each) for each in wrong)


@pytest.mark.parametrize("command", SERVERS)
def test_the_servers_have_a_schema_too(command: str, capfd: pytest.CaptureFixture[str]) -> None:
    assert main(["schema", command]) == 0
    schema = json.loads(capfd.readouterr().out)
    values = yaml.safe_load(config_yaml(config_class(command), None, []))
    assert schema["properties"].keys() == values.keys()
    assert "address" in schema["properties"]["host"]["description"]
    validator = Draft202012Validator(schema)
    assert validator.is_valid(values)
    assert not validator.is_valid({"prot": 8000})


def test_texts_and_defaults_are_those_of_the_dataclasses() -> None:
    schema = json.loads(schema_json("prepare"))
    decode = schema["$defs"]["DecodeConfig"]["properties"]
    assert decode["stride"]["description"].startswith("Keep every n-th frame")
    assert decode["timeout_s"]["description"].startswith("Longest time")  # of the class that it extends
    assert schema["properties"]["placement"]["default"]["plan_clips"] == {"num_cpus": 0.25}


@pytest.mark.parametrize(
    ("command", "key"), [("prepare", "decode.spread_frames"), ("train", "segmenter.photo_layer")]
)
def test_what_gwm_sets_itself_is_no_option(command: str, key: str) -> None:
    assert key.partition(".")[2] not in schema_json(command) + config_yaml(CONFIGS[command], None, [])
    with pytest.raises(GwmError, match=f"Unknown key '{key}'"):
        config_yaml(CONFIGS[command], None, [f"{key}=1"])


def test_another_command_is_a_sentence() -> None:
    with pytest.raises(GwmError, match="'demo' has no configuration: choose prepare, train"):
        schema_json("demo")
