"""The experiment of each defense and attack. All are variants of examples/char-lm."""

from task import example_tables

from comlad.algorithms.attacks import standard_attacks

DEFENSES = ("audits", "NNM + trimmed mean", "validated weights", "low-bandwidth")
ATTACKS = standard_attacks() | {"pruning": {"kind": "../frontier/pruning.py:PruneAndOppose"}}
ATTACKS_ON_AUDITS = {
    # The suite's strike sends wrong updates from round 0, so audits catch it early.
    "honest until the strike": {"kind": "strike", "schedule": {"first": 39}},
    "escaped early burst": ATTACKS["early burst"],
    "rollback relay": {"kind": "relay.py:RollbackRelay"},
}


def experiment(defense: str) -> dict:
    """The tables of a run without attackers."""
    tables = example_tables()
    if defense == "audits":
        return tables

    del tables["audit"]
    del tables["aggregator"]  # the preset's default is NNM with the trimmed mean
    # Only audits need stateless devices. The others gain from their moments and error feedback.
    tables["local"]["optimizer"]["stateless"] = False
    if defense == "validated weights":
        tables["aggregator"] = {"kind": "validated-weights"}
        tables["problem"]["validation"] = "task.py:validation_text"
    elif defense == "low-bandwidth":
        del tables["local"]
        del tables["step"]
        tables["problem"]["model"] = "task.py:normalized"
        tables["preset"] = {"kind": "low-bandwidth", "bits_per_parameter": 1}
        tables |= {"rounds": 240, "sampling": {"batch_size": 4}}
    return tables


def with_attack(tables: dict, attack: str) -> dict:
    """Let three of the ten devices attack."""
    if attack == "none":
        return tables
    if attack == "escaped early burst":  # as if the audits had missed it by chance
        tables = tables | {"audit": tables["audit"] | {"per_round": 1e-9}}
    table = (ATTACKS | ATTACKS_ON_AUDITS)[attack]
    return tables | {"devices": tables["devices"] | {"byzantine": 3}, "attack": table}


def shortened(tables: dict) -> dict:
    """A narrower network and about a seventh of the computation, for ranking the attacks."""
    problem = {"model": "task.py:normalized", "test": "task.py:tuning_text"}
    tables = tables | {"problem": tables["problem"] | problem}
    if "local" not in tables:
        return tables | {"rounds": tables["rounds"] // 6}
    return tables | {"rounds": 12, "local": tables["local"] | {"steps": 12}}
