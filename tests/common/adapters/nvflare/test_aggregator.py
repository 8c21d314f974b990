"""The aggregator with NVFlare's own objects, and examples/nvflare in its simulator."""

import inspect
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.document_text import code_blocks, read_page
from support.example_copies import EXAMPLES
from support.expected_errors import raises

from comlad.algorithms.aggregation import TrimmedMean

NOT_TESTED = "NOT TESTED: the NVFlare aggregator. .ci/run frameworks installs NVFlare"
pytest.importorskip("nvflare.apis", reason=NOT_TESTED)
pytestmark = pytest.mark.nvflare

from nvflare.apis.fl_context import FLContext, FLContextManager  # noqa: E402
from nvflare.app_common.abstract.fl_model import FLModel  # noqa: E402
from nvflare.app_common.app_constant import AppConstants  # noqa: E402
from nvflare.app_common.app_event_type import AppEventType  # noqa: E402
from nvflare.app_common.utils.fl_model_utils import FLModelUtils  # noqa: E402

from comlad.adapters.nvflare import RobustAggregator  # noqa: E402

PAGE = read_page("docs/guides/python-api.md").partition("\n## NVFlare\n")[2]
MODEL: dict[str, Any] = {
    "w": np.array([100], np.float32),
    "running_var": np.ones(1, np.float16),
    "n": np.array(7),
}
SAMPLES = {"a": 10, "b": 60, "c": 30}


def reply(change: int, kind: str = "FULL", steps: int = 1) -> FLModel:
    params = {name: (kind == "FULL") * array + np.int64(change) for name, array in MODEL.items()}
    metrics = {"loss": change, "notes": {}}
    meta = {"NUM_STEPS_CURRENT_ROUND": steps}
    return FLModel(params=params, params_type=kind, metrics=metrics, meta=meta)


def train(aggregator: RobustAggregator, **replies: FLModel) -> tuple[list[float], Any]:
    """The values of the model after a round, and the metrics."""
    model = FLModel(params=dict(MODEL))
    aggregator.reset_stats()
    for client, sent in replies.items():
        context = FLContext()
        context.set_peer_context(FLContextManager(identity_name=client).new_context())
        context.set_prop(
            AppConstants.TRAIN_SHAREABLE, FLModelUtils.to_shareable(model), sticky=False
        )
        aggregator.handle_event(AppEventType.BEFORE_TRAIN_TASK, context)
        sent.meta["client_name"] = client
        aggregator.accept_model(sent)
    model = FLModelUtils.update_model(model, aggregator.aggregate_model())
    assert [a.dtype for a in model.params.values()] == [a.dtype for a in MODEL.values()]
    return [array.item() for array in model.params.values()], model.metrics


@pytest.mark.parametrize("kind", ["FULL", "DIFF"])
def test_clips_the_changes_of_parameters_whatever_clients_send(kind: str) -> None:
    rule = {"before": [{"kind": "clipping", "limit": "median"}]}
    replies = {"a": reply(-1000, kind, steps=10**6), "b": reply(5, kind), "c": reply(5, kind)}

    values, metrics = train(RobustAggregator(rule, 0.1, SAMPLES), **replies)

    assert values == pytest.approx([100 + 0.9 * 5 - 0.1 * 5, 6, 12])
    assert metrics == {"loss": pytest.approx(5)}


def test_caps_stated_steps() -> None:
    aggregator = RobustAggregator("mean", 0, "steps", cap=0.75)

    assert train(aggregator, a=reply(0, steps=10), b=reply(4, steps=10**6))[0][0] == 103


@pytest.mark.parametrize(
    ("client", "params", "reason"),
    [
        ("a", {"w": MODEL["w"]}, "array 'n' is missing"),
        ("a", MODEL | {"running_var": [np.nan]}, "array 'running_var' contains infinity"),
        ("a", MODEL | {"w": [[1], 2]}, "params must be arrays"),
        ("a", [1.0], "params is a list"),
        ("d", MODEL, "the client is not listed"),
    ],
)
def test_a_malformed_first_reply_is_named_and_left_out(
    client: str, params: Any, reason: str, caplog: pytest.LogCaptureFixture
) -> None:
    replies = {client: FLModel(params=params), "b": reply(1), "c": reply(1)}

    assert train(RobustAggregator("median", 0.1, SAMPLES), **replies)[0] == [101, 2, 8]
    assert f"the reply of client {client} is rejected: {reason}" in caplog.text


def test_without_a_valid_reply_the_whole_model_stays() -> None:
    assert train(RobustAggregator("median", 1), a=FLModel(params={"x": 1})) == ([100, 1, 7], None)


def test_warns_of_a_best_model(caplog: pytest.LogCaptureFixture) -> None:
    event = AppEventType.GLOBAL_BEST_MODEL_AVAILABLE

    RobustAggregator("median", 1).handle_event(event, FLContext())

    assert 'key_metric=""' in caplog.text


def test_can_be_made_again_from_the_files_of_a_job() -> None:
    samples: Any = {name: np.int64(count) for name, count in SAMPLES.items()}
    aggregator = RobustAggregator(TrimmedMean(0.25), np.float64(0.2), samples, cap=0.4)

    arguments = {
        key: vars(aggregator)[key] for key in inspect.signature(RobustAggregator).parameters
    }

    assert {type(value).__module__ for value in arguments.values()} == {"builtins"}
    assert RobustAggregator(**json.loads(json.dumps(arguments))).aggregator["trim"] == 0.25


def test_refuses_to_tolerate_the_client_with_most_samples() -> None:
    with raises("invalid-value", "f") as caught:
        RobustAggregator("median", 1, SAMPLES)

    assert "limit each weight with `cap`" in str(caught.value)
    assert RobustAggregator("median", 1, SAMPLES, cap=0.4).cap == 0.4


def test_the_page_s_job_learns_the_model(tmp_path: Path) -> None:
    exec(code_blocks(PAGE, "python")[0], {})
    shutil.copytree(EXAMPLES / "nvflare", tmp_path, dirs_exist_ok=True)
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"

    ended = subprocess.run(
        [sys.executable, "job.py"],
        cwd=tmp_path,
        env=os.environ | {"PATH": path},
        capture_output=True,
        text=True,
        check=False,
    )

    output = ended.stdout + ended.stderr
    assert "model: [1. 2. 3. 4. 5.]" in output, output[-3000:]
    assert "client site-1 has 50 % of the samples" in output
    assert "cannot defend against a client with more than 30 %" in output
    config = next(tmp_path.rglob("config_fed_server.json")).read_text("utf-8")
    assert '"comlad.adapters.nvflare.RobustAggregator"' in config
