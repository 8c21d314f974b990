from comlad import Claim, Comparison


def claims(results):
    accuracy = results.each("accuracy")  # indexed by labels; one value per seed
    ratio = accuracy["d = 1", "ALIE"] / accuracy["d = 3", "ALIE"]
    yield Claim("Redundancy helps under ALIE", Comparison("accuracy, d = 1 / d = 3", ratio))
