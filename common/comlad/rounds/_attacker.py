"""Byzantine devices: apply an attack to a round, simulating honest devices if it needs them."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Any, Literal, cast

import numpy as np

from comlad.attacks import Attack, HonestVectors, PoisonsData, Schedule, StatefulAttack, View
from comlad.compression import Draws, Payload, RoundRobin, chain_stages, matches_its_bytes
from comlad.config import has_shortcut
from comlad.errors import AttackError, ComladError, ConfigError, MessageError, describe_exception
from comlad.estimators import Estimator, StateVectors, Vector, keeps_own_model, sends_gradients
from comlad.method import DeviceMethod, LocalResult, LocalUpdate, TaskBatch
from comlad.problems import Objective
from comlad.rng import Purpose, device_generator
from comlad.rounds._device import DeviceGroup, Interceptor, Message, Payloads, run_devices
from comlad.rounds._devices import Secrets, draw_participants
from comlad.rounds._plan import Assignment, draw_tasks
from comlad.rounds._states import NO_STATE, DeviceStates

# An omniscient attack sees uncompressed vectors with "update", and the messages with "message".
AttackTarget = Literal["update", "message"]

_NEEDS_EXPERIMENT = "pass the server's experiment file to comlad-byzantine with --experiment FILE"
# The name, in an honest device's attack state, of its latest update as attackers see it.
_OVERHEARD = "overheard"


@dataclass(frozen=True)
class AttackOptions:
    """The keys of [attack] that every kind has.

    Args:
        replaces: With "update", the attack replaces the update before error feedback and
            compression. With "message", it replaces only what is sent, and the device's state stays
            honest. The default is "update", or "message" with `estimator.into = "model"`.
        schedule: The rounds in which devices attack (default: all).
    """

    replaces: AttackTarget | None = None
    schedule: Schedule | None = None


def device_group(
    method: DeviceMethod,
    keys: Mapping[int, bytes],
    attack: Attack | None = None,
    options: AttackOptions | None = None,
    secrets: Secrets | None = None,
) -> DeviceGroup:
    """Create the devices of a process, given their random keys by id and in slot order.

    All are honest without an `attack`. Without `secrets`, all are Byzantine in every round.
    Raises ConfigError if an omniscient attacker cannot read the data of all devices.
    """
    group = DeviceGroup(method, tuple(keys), tuple(keys.values()))
    if attack is not None:
        attacker = _Attacker(method, attack, options or AttackOptions(), secrets)
        # Load the data now, so that the first round does not wait for it.
        method = attacker.full_method if attacker.is_omniscient and secrets else method
        group = replace(group, method=method, attacker=attacker)
        if attacker.factor is None:
            return group
    if sends_gradients(method.estimator) and _is_data_independent(method):
        return replace(group, method=replace(method, local=method.local.lazy()))
    return group


def _is_data_independent(method: DeviceMethod) -> bool:
    """Return True if the compressor reads only the coordinates that it draws."""
    first = type(chain_stages(method.compressor)[0])
    is_inherited = hasattr(first, "draw_indices") and first.compress is RoundRobin.compress
    return is_inherited or has_shortcut(first, "compress", "draw_indices")


def is_omniscient(group: DeviceGroup) -> bool:
    """Return True if the group's attack uses the updates of honest devices."""
    return isinstance(group.attacker, _Attacker) and group.attacker.is_omniscient


def overheard(group: DeviceGroup) -> DeviceGroup:
    """Make the honest devices of an attacked group keep their updates for `with_cache_view`."""
    target = cast("_Attacker", group.attacker).target
    return replace(group, attacker=lambda own, *_: _Overheard(own, target))


def with_cache_view(
    group: DeviceGroup, states: DeviceStates, staleness: Mapping[int, int]
) -> DeviceGroup:
    """Show a group's omniscient attack the cached updates instead of this round's honest updates.

    `states` are those of the `overheard` devices after their cached updates. `staleness` has an
    entry for each honest cached update, in ascending order of device id.
    """
    known = [i for i in staleness if _OVERHEARD in states.get(i, NO_STATE).attack]
    vectors = [states[i].attack[_OVERHEARD] for i in known]
    cached = HonestVectors(partial(np.array, vectors), [staleness[i] for i in known], known)
    attacker = cast("_Attacker", group.attacker)
    return replace(group, attacker=partial(_AttackedRound, attacker, cached=cached))


def default_target(estimator: Estimator) -> AttackTarget:
    """The target "update", unless error feedback into the model would undo the attack."""
    return "message" if keeps_own_model(estimator) else "update"


class _Attacker:
    """An attack together with the knowledge that stays fixed during a run."""

    def __init__(
        self, method: DeviceMethod, attack: Attack, options: AttackOptions, secrets: Secrets | None
    ) -> None:
        self.method = method
        self.attack = attack
        self.secrets = secrets
        self.target = options.replaces or default_target(method.estimator)
        self.schedule = options.schedule or Schedule()
        self.is_omniscient = bool(getattr(attack, "uses_honest_vectors", False))
        self.has_state = isinstance(attack, StatefulAttack)
        self.poisons_data = isinstance(attack, PoisonsData)
        self.factor: float | None = None  # set if the attack only scales a device's own vector
        scales = has_shortcut(type(attack), "__call__", "own_factor")
        if scales and not (self.has_state or self.poisons_data):
            self.factor = getattr(attack, "own_factor", None)
        self._poisoned: dict[tuple[int, ...], tuple[Objective, Objective]] = {}

    def __call__(self, group: DeviceGroup, plan: Assignment, states: DeviceStates) -> Interceptor:
        return _AttackedRound(self, group, plan, states)

    def poisoned(self, clean: Objective, rank: int, attackers: int) -> Objective:
        """The objective of the attacker with this rank; cached, since it may copy the data."""
        part = (rank, attackers) if getattr(self.attack, "divides_trigger", False) else ()
        if part not in self._poisoned or self._poisoned[part][0] is not clean:
            self._poisoned[part] = clean, cast("PoisonsData", self.attack).poisoned(clean, *part)
        return self._poisoned[part][1]

    @cached_property
    def full_method(self) -> DeviceMethod:
        """The method with the data of all subsets; raises ConfigError if it cannot be read."""
        local = self.method.local
        sizes = getattr(local.objective, "sizes", None)
        if sizes is None or sizes.min() > 0:
            return self.method
        if self.secrets is None:
            message = "the attack needs the other devices' data, which the server does not send"
            raise ConfigError(f"{message}; {_NEEDS_EXPERIMENT}", key="attack", code="missing")
        objective = self.secrets.load_objective()
        own = sizes.nonzero()[0]
        model = np.ones(local.objective.dimension, local.objective.dtype)
        # Approximately: a different processor may round the scaled features differently.
        expected = local.objective.gradients(model, own)
        if objective.dimension != len(model) or not np.allclose(
            objective.gradients(model, own), expected, rtol=1e-3, equal_nan=True
        ):
            message = "[problem] has different data here than on the server; use the same data"
            raise ConfigError(message, key="problem", code="mismatch")
        return replace(self.method, local=replace(local, objective=objective))


@dataclass(eq=False)
class _AttackedRound(Interceptor):
    attacker: _Attacker
    group: DeviceGroup
    plan: Assignment
    states: DeviceStates
    cached: HonestVectors | None = None  # see `with_cache_view`

    def __post_init__(self) -> None:
        attacker = self.attacker
        group = self.group
        plan = self.plan
        secrets = self.attacker.secrets
        self._byzantine = {*group.devices} if secrets is None else secrets.byzantine(plan.round)
        self._active = {
            device
            for device, key in zip(group.devices, group.keys, strict=True)
            if device in self._byzantine and attacker.schedule.is_active(plan.round, device, key)
        }

    def compute(
        self, local: LocalUpdate, batch: TaskBatch, states: Sequence[StateVectors]
    ) -> LocalResult:
        self._batch = batch
        if not (self.attacker.poisons_data and self._active):
            return local(batch, states)
        byzantine = sorted(self._byzantine)
        objectives = [local.objective] * len(states)
        for slot, device in enumerate(self.group.devices):
            if device in self._active:
                rank = byzantine.index(device)
                objectives[slot] = self.attacker.poisoned(local.objective, rank, len(byzantine))
        results: dict[int, Any] = {}
        for objective in {id(each): each for each in objectives}.values():
            slots = [slot for slot, each in enumerate(objectives) if each is objective]
            stage = replace(local, objective=objective)
            computed = stage(batch.select(slots), [states[slot] for slot in slots])
            results |= zip(slots, zip(*computed, strict=True), strict=True)
        gradients, trained = zip(*(results[slot] for slot in range(len(states))), strict=True)
        return list(gradients), trained

    def updates(self, vectors: Sequence[Vector]) -> Sequence[Message]:
        return self._attack(vectors, vectors) if self.attacker.target == "update" else vectors

    def messages(self, residuals: Sequence[Message], payloads: Payloads) -> Payloads:
        if self.attacker.target != "message":
            return payloads
        attacked = self._attack(cast("Sequence[Vector]", residuals), payloads)
        return self.group.compress(self.plan, attacked)

    def _attack(self, honest: Sequence[Vector], visible: Sequence[Message]) -> list[Message]:
        """Replace the Byzantine slots' entries of `visible`, which an omniscient attack sees.

        `honest` has the vector that each slot would compress if it were honest.
        """
        attacker = self.attacker
        secrets = self.attacker.secrets
        # A device that attacks only in other rounds still updates its attack state.
        is_redrawn = attacker.has_state and secrets is not None and secrets.devices.redraw
        devices = self._byzantine if attacker.has_state else self._active
        slots = [slot for slot, i in enumerate(self.group.devices) if is_redrawn or i in devices]
        if attacker.factor is not None:
            attacked: Mapping[int, Message] = {i: attacker.factor * honest[i] for i in slots}
        else:
            others = self._others(honest, visible)
            try:
                attacked = self._apply(slots, honest, others)
            except ConfigError:
                if self.cached is None or secrets is None:
                    raise
                # Some attacks require an honest majority. Repeat the updates until the cache fills.
                count = secrets.devices.count - secrets.devices.byzantine_count
                rows = np.arange(count) % len(others)
                attacked = self._apply(slots, honest, HonestVectors(lambda: others[rows]))
        return [attacked.get(slot, message) for slot, message in enumerate(visible)]

    def _others(self, own: Sequence[Vector], visible: Sequence[Message]) -> HonestVectors:
        """The honest vectors that the attack sees; its own stand in for an empty cache."""
        if self.cached is not None:
            return self.cached if self.cached.staleness else HonestVectors(partial(np.array, own))
        attacker = self.attacker
        simulate: Callable[[], Vector] = partial(self._honest_vectors, visible)
        if attacker.is_omniscient and attacker.secrets and attacker.method.state.on_devices:
            simulate = partial(np.asarray, simulate())  # simulated states must follow every round
        return HonestVectors(simulate, devices=self._honest_devices())

    def _honest_devices(self) -> list[int]:
        """The honest participants in order of id; empty unless the attacker is omniscient."""
        if (secrets := self.attacker.secrets) is None or not self.attacker.is_omniscient:
            return []
        drawn = draw_participants(secrets.devices, secrets.seed, self.plan.round)
        return [i for i in drawn or range(secrets.devices.count) if i not in self._byzantine]

    def _apply(
        self, slots: Sequence[int], honest: Sequence[Vector], others: HonestVectors
    ) -> dict[int, Message]:
        """Show each slot's view to the attack, and return the messages of the active slots."""
        attacker = self.attacker
        plan = self.plan
        method = self.group.method
        secrets = attacker.secrets
        permutation = plan.permutation
        keys = self.group.keys
        if permutation is None and secrets is not None:
            _, permutation = draw_tasks(method, secrets.seed, plan.round)
        compressors = method.compressors(plan.full_round, plan.starts_fresh())
        participants = None if secrets is None else secrets.devices.participants
        if self.cached is not None and secrets is not None:
            participants = len(others) + secrets.devices.byzantine_count

        def compress(slot: int, vector: Vector) -> Payload:
            rng = partial(device_generator, keys[slot], Purpose.COMPRESSION, plan.round)
            return compressors[slot].compress(vector.copy(), Draws(rng, plan.mask_key(slot)))

        messages = dict[int, Message]()
        attack_states = dict[int, StateVectors]()
        for slot in slots:
            device = self.group.devices[slot]
            view = View(
                honest=honest[slot],
                round=plan.round,
                device=device,
                device_count=method.device_count,
                task=int(plan.tasks[slot]),
                subsets=self._batch.subsets[slot],
                model=plan.model,
                permutation=permutation,
                objective=method.local.update_objective,
                load_objective=lambda: attacker.full_method.local.update_objective,
                coding=method.coding,
                compressor=compressors[slot],
                compress=partial(compress, slot),
                generator=partial(device_generator, keys[slot], Purpose.ATTACK, plan.round),
                honest_vectors=others,
                state=self.states.get(device, NO_STATE).attack,
                samples=self._batch.samples_of(slot),
                participants=participants,
            )
            try:
                if device in self._active:
                    messages[slot] = _checked(attacker.attack, view, plan.mask_key(slot))
                if attacker.has_state:
                    attack_states[device] = cast("StatefulAttack", attacker.attack).next_state(view)
            except ComladError:
                raise
            except Exception as error:
                raise AttackError(device, describe_exception(error)) from error
        self.attack_states = attack_states
        return messages

    def _honest_vectors(self, visible: Sequence[Message]) -> Vector:
        """The vectors of all honest participants in order of id, shape (H, width).

        Devices in other processes are simulated as if they took all local steps, and all their
        replies were accepted. A device of this group is simulated only if it has not done so.
        """
        attacker = self.attacker
        secrets = self.attacker.secrets
        method = self.group.method
        if secrets is None:
            message = f"the attack uses the honest devices' updates; {_NEEDS_EXPERIMENT}"
            raise ConfigError(message, key="attack", code="missing")
        if method.state.on_devices and not attacker.is_omniscient:
            message = (
                "the attack reads view.honest_vectors; set uses_honest_vectors = True in its "
                "class, so that the honest devices' state is simulated in every round"
            )
            raise ConfigError(message, key="attack", code="missing")
        steps = zip(self.group.devices, self.plan.steps or (), strict=False)
        slow = {device for device, taken in steps if len(taken) < method.local.settings.steps}
        known = {
            device: message
            for device, message in zip(self.group.devices, visible, strict=True)
            if self.states.get(device, NO_STATE).simulated is None and device not in slow
        }
        drawn = draw_participants(secrets.devices, secrets.seed, self.plan.round)
        participants = range(method.device_count) if drawn is None else drawn
        # If only attackers were drawn, the updates that they would honestly send stand in.
        ids = [device for device in participants if device not in self._byzantine] or participants
        skipped = known.keys() | secrets.always_byzantine.difference(ids)
        if others := [device for device in participants if device not in skipped]:
            known |= zip(others, self._simulate(others, secrets), strict=True)
        honest = [known[device] for device in ids]
        if attacker.target == "update":
            return np.array(honest)
        decoded = np.empty((len(honest), method.width), method.dtype)
        for row, payload in zip(decoded, honest, strict=True):
            cast("Payload", payload).write_to(row)
        return decoded

    def _simulate(self, devices: list[int], secrets: Secrets) -> Sequence[Message]:
        """Run honest devices with their own keys and simulated states, and update these states."""
        method = self.attacker.full_method
        plan = self.plan
        tasks, permutation = draw_tasks(method, secrets.seed, plan.round)
        if plan.permutation is not None:  # a hook may have reassigned subsets
            permutation = plan.permutation
        unknown: dict[str, Any] = {"subsets": None, "mask_keys": (), "last_accepted": None}
        plan = replace(plan, tasks=tasks[devices], permutation=permutation, steps=None, **unknown)
        group = DeviceGroup(method, tuple(devices), tuple(secrets.keys[i] for i in devices))
        before = [self.states.get(device, NO_STATE).as_simulated for device in devices]
        listener = _Listener(method.estimator) if self.attacker.target == "update" else None
        result = run_devices(group, plan, before, listener or Interceptor())
        states = map(result.state_after, range(len(devices)), result.payloads)
        self.simulated = dict(zip(devices, states, strict=True))
        return listener.heard if listener else result.payloads


@dataclass(eq=False)
class _Listener(Interceptor):
    """Records the estimators' vectors, and skips their compression unless it affects later ones."""

    estimator: Estimator

    def updates(self, vectors: Sequence[Vector]) -> Sequence[Message]:
        self.heard = vectors
        return vectors if keeps_own_model(self.estimator) else [None] * len(vectors)


@dataclass(eq=False)
class _Overheard(Interceptor):
    """Keeps honest updates in the attack state, so that they are rolled back and saved with it."""

    group: DeviceGroup
    target: AttackTarget

    def updates(self, vectors: Sequence[Vector]) -> Sequence[Message]:
        pairs = zip(self.group.devices, vectors, strict=True)
        self.attack_states = {device: {_OVERHEARD: vector.copy()} for device, vector in pairs}
        return vectors

    def messages(self, residuals: Sequence[Message], payloads: Payloads) -> Payloads:
        if self.target == "message":
            for state, payload in zip(self.attack_states.values(), payloads, strict=True):
                cast("Payload", payload).write_to(state[_OVERHEARD])
        return payloads


def _checked(attack: Attack, view: View, mask_key: bytes) -> Message:
    """Call an attack, and raise AttackError if its result is inconsistent."""
    message = attack(view)
    if message is None:
        return None
    if isinstance(message, Payload):
        with suppress(MessageError):  # an attack may send bytes that the server rejects
            if not matches_its_bytes(message, view.compressor, len(view.honest), mask_key):
                reason = f"{attack!r} returned a payload whose values differ from its bytes"
                raise AttackError(view.device, f"{reason}; create payloads with view.compress")
        return message
    vector = np.array(message, view.honest.dtype)  # a copy: the attack may reuse its array
    if vector.shape != view.honest.shape:
        reason = f"{attack!r} returned shape {vector.shape} instead of {view.honest.shape}"
        raise AttackError(view.device, reason)
    return vector
