"""Encode and decode the Welcome message: the experiment, as far as a device process needs it."""

import json
from collections.abc import Sequence
from copy import deepcopy
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, TypeVar

from comlad.attacks import Attack, ChecksDevices
from comlad.coding import CODINGS, Coding, possible_subsets
from comlad.compression import (
    COMPRESSORS,
    Compressor,
    RandomSparsification,
    RoundRobin,
    TopK,
    chain_compressors,
    chain_stages,
)
from comlad.config import Registry, load_announced_parts, read_fields, without_directories
from comlad.datasets import SCALE_KEYS, is_on_devices, open_columns
from comlad.engine import (
    Arithmetic,
    ArithmeticProbe,
    AttackTarget,
    DeviceGroup,
    Secrets,
    describe_build,
    device_group,
)
from comlad.errors import ConfigError, MessageError
from comlad.estimators import ESTIMATORS, Estimator
from comlad.experiment import Prepared
from comlad.method import DeviceMethod, Downlink, Local, LocalUpdate, StateLayout, local_update
from comlad.privacy import Privacy, with_noise
from comlad.problems import (
    PROBLEMS,
    Arrays,
    Data,
    FiniteSumObjective,
    Objective,
    Pretrained,
    Problem,
)
from comlad.rng import Stream, device_key, run_key
from comlad.v1 import training_pb2 as pb
from comlad.wire._arrays import DatasetDigest
from comlad.wire._control import PROTOCOL, check_protocol, parse_response

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Welcome:
    """The experiment as a device process knows it.

    Args:
        device_count: N.
        dimension: Q, the length of the model.
        rounds: T.
        problem: The problem, without its data.
        coding: The gradient code.
        estimator: The estimator, with all parameters set.
        compressor: The compressor, or a chain of two.
        dataset_bytes: The size of the serialised dataset.
        dataset_sha256: The digest of the serialised dataset.
        devices: The ids of the process's devices, by slot.
        keys: The random key of each device.
        batch: b, the number of samples of a subset that a device draws in a round; None: all.
        local: The steps that a device makes in a round.
        evaluation_every: Rounds between two models that the server evaluates.
        audited: Whether the server computes replies again.
        downlink_bits: [downlink] bits; None: the server sends no updates of the model.
        initial_key: The random key from which the problem computes x_0; empty if there is none.
        privacy: The [privacy] table with its mode, if there is one.
        token: Names the stream in other calls; is no part of the experiment, and not compared.
    """

    device_count: int
    dimension: int
    rounds: int
    problem: Problem
    coding: Coding
    estimator: Estimator
    compressor: Compressor
    dataset_bytes: int
    dataset_sha256: bytes
    devices: tuple[int, ...]
    keys: tuple[bytes, ...]
    batch: int | None = None
    local: Local = field(default_factory=Local)
    evaluation_every: int = 1
    audited: bool = False
    downlink_bits: int | None = None
    initial_key: bytes = b""
    privacy: Privacy | None = None
    token: bytes = field(default=b"", compare=False, repr=False)

    def group(
        self,
        arrays: Arrays,
        attack: Attack | None = None,
        secrets: Secrets | None = None,
        target: AttackTarget | None = None,
    ) -> DeviceGroup:
        """The devices of the process, ready for their first round.

        Args:
            arrays: The dataset.
            attack: The attack of Byzantine devices.
            secrets: The secrets of the run, if the attacker knows them; the server sends none.
            target: The point at which the attack applies.

        Raises:
            ConfigError: The attack does not work with N devices, the secrets are those of
                another experiment, an omniscient attacker cannot read the data of all devices, or
                the devices' own data does not fit the problem.
            MessageError: The dataset does not fit the problem.
        """
        if isinstance(attack, ChecksDevices):
            attack.check(self.device_count)
        keys = dict(zip(self.devices, self.keys, strict=True))
        if secrets is not None:
            secrets.check(self.device_count, keys)
        try:
            objective = self.problem.objective(Data(arrays))
            if self.privacy is None:  # the server would see an error that depends on the samples
                objective.check_batches(self.batch)
            else:
                self.privacy.check_objective(self.problem, objective)
        except ConfigError as error:
            if is_on_devices(self.problem):
                raise
            raise MessageError(f"a dataset that does not fit the problem: {error}") from error
        if objective.dimension != self.dimension:
            raise MessageError(
                f"a dataset for dimension {objective.dimension}: must be {self.dimension}"
            )
        if self.batch is not None and not self._has_samples(objective):
            raise MessageError(f"batch {self.batch} of a problem without samples in each subset")
        local = local_update(
            objective,
            self.coding,
            self.device_count,
            estimator=self.estimator,
            local=self.local,
            batch_size=self.batch,
        )
        method = DeviceMethod(local, self.estimator, self.compressor)
        if self.privacy is not None:
            method = with_noise(method, self.privacy.simulated(self.rounds))
        return device_group(method, keys, attack, target, secrets)

    @property
    def device_state(self) -> StateLayout:
        return StateLayout(self.estimator, self.local.optimizer)

    def arithmetic(self, local: LocalUpdate) -> Arithmetic:
        """Fingerprint the arithmetic of this process by computing one gradient."""
        probe = ArithmeticProbe(self.problem, local)
        return Arithmetic(probe.fingerprint(probe.subset_for(self.devices)), describe_build())

    def _has_samples(self, objective: Objective) -> bool:
        """Whether each subset that the devices can be asked for has samples."""
        if not isinstance(objective, FiniteSumObjective):
            return False
        subsets = possible_subsets(self.coding, self.devices, self.device_count)
        sizes = objective.sizes
        return len(sizes) == self.device_count and sizes[subsets].min() > 0


def encode_welcome(
    prepared: Prepared, devices: Sequence[int], dataset: DatasetDigest, token: bytes = b""
) -> bytes:
    """The serialised Welcome for the process of these devices."""
    experiment = prepared.experiment
    welcome = pb.Welcome(
        device_count=experiment.devices.count,
        dimension=prepared.objective.dimension,
        rounds=experiment.rounds,
        problem=_component(PROBLEMS, experiment.problem),
        coding=_component(CODINGS, experiment.coding),
        estimator=_component(ESTIMATORS, experiment.estimator),
        compressors=[
            _component(COMPRESSORS, _with_kept_count(stage, prepared.method.width))
            for stage in chain_stages(experiment.compressor)
        ],
        dataset_bytes=dataset.size,
        dataset_sha256=dataset.sha256,
        device_ids=devices,
        batch=prepared.method.local.minibatches.size or 0,
        device_keys=[device_key(experiment.seed, device) for device in devices],
        local_steps=_local_steps(experiment.local),
        evaluation_every=experiment.evaluation.every or 1,
        protocol=PROTOCOL,
        token=token,
        audited=experiment.audit is not None,
        privacy=_encode_privacy(experiment.privacy) if experiment.privacy else None,
    )
    if experiment.downlink.bits is not None:
        welcome.downlink_bits = experiment.downlink.bits
        if experiment.start_from is None:
            welcome.initial_key = run_key(experiment.seed, Stream.INITIAL)
    return pb.TrainResponse(welcome=welcome).SerializeToString()


def decode_welcome(
    message: pb.Welcome, joined: tuple[int, ...] = (), code: Sequence[Path] = ()
) -> Welcome:
    """Check and decode a Welcome.

    Args:
        message: As received.
        joined: The devices in the process's Join; empty if the certificate decides.
        code: The directories with Python files from which parts may be loaded.

    Raises:
        ConfigError: A Python file of the experiment is not in these directories.
        MessageError: The message is malformed or of another version, or a part is unknown here.
    """
    _check_version(message)
    devices, keys = tuple(message.device_ids), tuple(message.device_keys)
    if joined and devices != joined:
        raise MessageError("a Welcome for other devices: must be for those in Join")
    if not devices or len(set(devices)) != len(devices) or max(devices) >= message.device_count:
        raise MessageError(f"a Welcome for {len(devices)} devices: must be one or more, each once")
    if [len(key) for key in keys] != [16] * len(devices):
        raise MessageError(f"{len(keys)} device keys: must be {len(devices)} of 16 bytes")
    return Welcome(
        device_count=message.device_count,
        dimension=message.dimension,
        rounds=message.rounds,
        problem=_part(PROBLEMS, message.problem, code),
        coding=_part(CODINGS, message.coding, code),
        estimator=_part(ESTIMATORS, message.estimator, code),
        compressor=_compressor(message, code),
        dataset_bytes=message.dataset_bytes,
        dataset_sha256=message.dataset_sha256,
        devices=devices,
        keys=keys,
        batch=message.batch or None,
        local=_local(message),
        evaluation_every=max(message.evaluation_every, 1),
        downlink_bits=_downlink_bits(message),
        initial_key=message.initial_key,
        token=message.token,
        audited=message.audited,
        privacy=_privacy(message) if message.HasField("privacy") else None,
    )


def _check_version(message: pb.Welcome) -> None:
    check_protocol(device=PROTOCOL, server=message.protocol)
    # Builds between two releases have the same number. Protobuf skips a field that it does not
    # know, and the device would compute something else than the server expects.
    known = deepcopy(message)
    known.DiscardUnknownFields()
    if known.ByteSize() != message.ByteSize():
        raise MessageError(
            "a Welcome with fields that this device does not know: must be of the same version of "
            "comlad; update the device"
        )


def encode_scaled_problem(problem: Problem) -> bytes:
    """The serialised message with the scales that the problem of a Welcome lacked."""
    return pb.TrainResponse(scaled_problem=_component(PROBLEMS, problem)).SerializeToString()


def with_scaled_problem(welcome: Welcome, data: bytes, code: Sequence[Path]) -> Welcome:
    """The Welcome with the scales that its problem lacked, from the message after it.

    Raises:
        MessageError: That is another message, or has another problem.
    """
    response = parse_response(data)
    if response.WhichOneof("event") != "scaled_problem":
        raise MessageError("the message after a Welcome that lacks scales: must be scaled_problem")
    problem = _part(PROBLEMS, response.scaled_problem, code)
    old, new = PROBLEMS.write(welcome.problem), PROBLEMS.write(problem)
    added = {key: new[key] for key in SCALE_KEYS if key in new and key not in old}
    if new != old | added or open_columns(problem):
        raise MessageError("a second problem: must be that of Welcome, with the scales it lacked")
    return replace(welcome, problem=problem)


def _local_steps(local: Local) -> pb.LocalSteps | None:
    if local.optimizer is not None:
        return pb.LocalSteps(count=local.steps, optimizer=json.dumps(local.optimizer.to_table()))
    if local.steps == 1:
        return None
    assert local.learning_rate is not None  # `prepare` has set it
    return pb.LocalSteps(count=local.steps, learning_rate=local.learning_rate)


def _local(message: pb.Welcome) -> Local:
    if not message.HasField("local_steps"):
        return Local()
    steps = message.local_steps
    try:
        if not steps.optimizer:
            return Local(steps.count, steps.learning_rate)
        return read_fields(Local, {"steps": steps.count, "optimizer": json.loads(steps.optimizer)})
    except (ConfigError, ValueError, RecursionError) as error:
        raise MessageError(f"the server's local steps: {error}") from error


def _downlink_bits(message: pb.Welcome) -> int | None:
    if (size := len(message.initial_key)) not in (0, 16):
        raise MessageError(f"{size} bytes as Welcome.initial_key: must be 16, or none")
    try:
        return Downlink(bits=message.downlink_bits or None).bits
    except ConfigError as error:
        raise MessageError(f"the server's downlink: {error}") from error


def _encode_privacy(table: Privacy) -> pb.Privacy:
    return pb.Privacy(
        epsilon=table.epsilon, delta=table.delta, clip=table.clip, simulated=not table.is_protected
    )


def _privacy(message: pb.Welcome) -> Privacy:
    if not message.rounds:  # σ would be 0
        raise MessageError("a Welcome with privacy and 0 rounds: must have at least 1")
    sent = message.privacy
    try:
        table = Privacy(sent.epsilon, sent.delta, sent.clip)
    except ConfigError as error:
        raise MessageError(f"the server's [privacy] {error}") from error
    return table.resolved("simulated" if sent.simulated else "protected")


def _compressor(message: pb.Welcome, code: Sequence[Path]) -> Compressor:
    stages = [_part(COMPRESSORS, component, code) for component in message.compressors]
    try:
        return chain_compressors(stages)
    except ConfigError as error:
        raise MessageError(f"the server's compressors: {error}") from error


def _with_kept_count(stage: Compressor, width: int) -> Compressor:
    """The compressor with `keep` as a number of coordinates.

    Devices in other languages may round a fraction differently, or take 1.0 (all) for 1.
    """
    if isinstance(stage, RandomSparsification | TopK | RoundRobin):
        return replace(stage, keep=stage.kept_count(width))
    return stage


def _component(family: Registry[T], part: T) -> pb.Component:
    table = family.write(part.announced() if isinstance(part, Pretrained) else part)
    # Devices with data of their own need the keys that say what it must be like.
    unused = () if is_on_devices(part) else getattr(part, "SERVER_ONLY", ())
    for name in (*unused, *getattr(part, "EVALUATION_KEYS", ())):
        table.pop(name, None)
    if table.get("standardize") == "test":  # devices get the scales, but not the key test
        table["standardize"] = True
    table, digests = without_directories(table)
    return pb.Component(
        kind=table.pop("kind"),
        parameters=json.dumps(table),
        files=[pb.PythonFile(name=name, sha256=digest) for name, digest in digests.items()],
    )


def _part(family: Registry[T], component: pb.Component, code: Sequence[Path]) -> T:
    digests = {file.name: file.sha256 for file in component.files}
    try:
        table: Any = json.loads(component.parameters)
        if not isinstance(table, dict):
            raise MessageError(f"parameters {component.parameters!r}: must be a JSON object")
        table = load_announced_parts({**table, "kind": component.kind}, digests, code)
    except (ValueError, RecursionError) as error:
        raise _unreadable(family, component, error) from error
    try:
        part = family.read(table)
    except ConfigError as error:
        raise _unreadable(family, component, error) from error
    return part.on_device(code) if isinstance(part, Pretrained) else part


def _unreadable(family: Registry[T], component: pb.Component, error: Exception) -> MessageError:
    return MessageError(f"the server's {family.family}, {component.kind!r}: {error}")
