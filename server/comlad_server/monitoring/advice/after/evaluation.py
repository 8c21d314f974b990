"""Warnings about final metrics that describe less than they seem to."""

from collections.abc import Iterator, Mapping

from comlad.errors import Notice, join_names
from comlad_server.records.device_review import name_devices
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.progress.result import SessionResult


def untested_class_warnings(run: PreparedRun, recall: Mapping[str, float]) -> Iterator[Notice]:
    """Name the classes that the final model's `recall` lacks.

    Warns:
        classes-untested: A class has no held-out samples, so the metrics do not cover it.
            Fix: Add samples of that class to the test data, or hold out more samples.
    """
    if not recall:
        return
    encoding = run.data.encoding
    assert encoding is not None  # otherwise there is no recall
    untested_classes = [name for name in encoding.classes or () if name not in recall]
    if untested_classes:
        names = join_names(untested_classes)
        yield Notice(
            "classes-untested",
            f"class {names} has no held-out samples, so the metrics do not cover it",
        )


def local_tensor_warnings(run: PreparedRun, result: SessionResult) -> Iterator[Notice]:
    """Warn if a run with `rounds = 0` has evaluated a model without its personalized tensors.

    Warns:
        evaluated-without-local-tensors: The evaluated model lacks the `keep_local` tensors, so the
            metrics may describe untrained tensors.
            Fix: Let each script load its own trained tensors before it calls `comlad.join`.
    """
    personalized = result.with_local_tensors
    if run.needs_metric_reports and personalized and result.verdict_inputs.failure is None:
        names = name_devices(personalized, result.verdict_inputs.devices)
        yield Notice(
            "evaluated-without-local-tensors",
            f"the evaluated model lacks the keep_local tensors of {names}; the "
            "metrics are those of untrained tensors, unless each script loads its own",
            devices=tuple(sorted(personalized)),
        )
