"""The quickstart's drawing shows the assignment that the cyclic code computes."""

from support.tools.pictures import DRAWING, cyclic_code_svg


def test_the_drawing_of_the_cyclic_code_is_up_to_date() -> None:
    assert DRAWING.read_text("utf-8") == cyclic_code_svg(), (
        "run PYTHONPATH=tests python -m support.tools.pictures"
    )
