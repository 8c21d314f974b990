"""The fields of a plan."""

from dataclasses import fields

from comlad.rounds.plan import Assignment


def test_an_assignment_has_only_the_fields_of_the_protocol() -> None:
    """The wire format, audit evidence and the rollback history would drop any other field."""
    fixed_by_the_protocol = {
        *(
            "round",
            "plan_id",
            "model",
            "buffers",
            "buffers_id",
            "discarded",
            "permutation",
            "tasks",
            "subsets",
            "slots",
        ),
        *("common_mask_key", "mask_keys", "full_round", "last_accepted", "steps"),
    }

    assert {field.name for field in fields(Assignment)} == fixed_by_the_protocol
