from comlad.arrays.blocks import blocks


def test_ends_with_a_shorter_block() -> None:
    assert list(blocks(10, 4)) == [slice(0, 4), slice(4, 8), slice(8, 10)]


def test_has_no_block_for_an_empty_vector() -> None:
    assert list(blocks(0)) == []


def test_never_splits_a_unit() -> None:
    assert list(blocks(10, 7, multiple_of=3)) == [slice(0, 6), slice(6, 10)]
    assert list(blocks(10, 2, multiple_of=8)) == [slice(0, 8), slice(8, 10)]
