"""The keys, kinds and commands that comlad has removed, and their replacements.

`unknown_name_error` reads the table, so a row applies wherever a user can write the name.
"""

_OWN_DATA = "load each device's data in a training script, as in examples/hospitals"
_OWN_SCALES = "scale the features in a training script, as in examples/hospitals"
_FINE_TUNE_IN_SCRIPT = "fine-tune a language model with a script, as in docs/guides/own-model.md"

# Maps the category and the name, as in `unknown_name_error`, to the advice that ends the error.
REMOVED = {
    ("command", "verify"): "to recompute a run and compare its model, use comlad report --replay",
    ("command", "study DIR"): (
        "pass a study file, or compare finished runs with comlad dashboard or comlad.load_results"
    ),
    ("option", "comlad init --label"): (
        "write an experiment that sets problem.label, as in docs/guides/own-model.md"
    ),
    ("option", "comlad study --listen"): (
        "use --hosts, or start comlad-server once for each variant, with its own --set and --out"
    ),
    ("command", "predict"): "apply the run's model.json in Python, as in docs/guides/own-model.md",
    ("data source", "devices"): _OWN_DATA,
    ("command", "split"): _OWN_DATA,
    ("option", "--data"): f"name a shared dataset in problem.data, or {_OWN_DATA}",
    ("option", "--own-data"): _OWN_DATA,
    ("option", "--report"): "pass evaluate= to comlad.join in a training script",
    ("variable", "DATA"): _OWN_DATA,
    ("study key", "data"): _OWN_DATA,
    ("study key", "report"): "pass evaluate= to comlad.join in a training script",
    ("key", "problem.shape"): _OWN_DATA,
    ("key", "problem.means"): _OWN_SCALES,
    ("key", "problem.deviations"): _OWN_SCALES,
    ("key", "problem.label_scale"): _OWN_SCALES,
    ("key", "audit.keep_replies"): "delete it, and recompute a run with comlad report --replay",
    ("key", "audit.alert"): "delete it, and set audit.per_round = 1 for an audit in every round",
    ("key", "audit.lookback"): (
        "delete it, and leave audit.rollback on to recompute a banned device's earlier updates"
    ),
    ("key", "audit.search_rounds"): "delete it, because a rollback now searches all earlier rounds",
    ("key", "search"): (
        'in a study file, set axis.attack.every = "standard-attacks" and table.worst = "attack"'
    ),
    ("problem", "vision"): (
        'use kind = "torch" with model = "FILE.py:FUNCTION", as in docs/guides/own-model.md'
    ),
    ("key", "problem.columns"): (
        "select and encode the columns in a function that returns (X, y), as in "
        "docs/guides/own-model.md"
    ),
    ("problem", "language-model"): _FINE_TUNE_IN_SCRIPT,
    ("key", "problem.lora"): _FINE_TUNE_IN_SCRIPT,
    ("key", "problem.tokenizer"): _FINE_TUNE_IN_SCRIPT,
    ("key", "problem.length"): _FINE_TUNE_IN_SCRIPT,
    ("key", "problem.revision"): _FINE_TUNE_IN_SCRIPT,
    ("key", "problem.sha256"): _FINE_TUNE_IN_SCRIPT,
    ("key", "problem.dtype"): "choose the dtype where you build your module",
    ("key", "problem.dropout"): "choose the dropout rate where you build your module",
    ("key", "phrase"): "a trigger applies only to images and tables; set patch or columns",
    ("key", "problem.image_size"): (
        "resize the images in your module, as in docs/guides/own-model.md"
    ),
    ("key", "problem.batch_norm"): (
        "to freeze BatchNorm's statistics, keep its layers in evaluation mode by overriding the "
        "train method of your module"
    ),
    ("key", "devices.min_bytes_per_s"): "devices.wait_budget now limits the wait for slow devices",
    ("key", "devices.final_wait_s"): "devices.wait_budget now limits the wait for slow devices",
    ("key", "devices.repeats"): "devices.too_few now decides about a round with too few replies",
}
