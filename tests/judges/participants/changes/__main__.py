"""Runs generated changes, and prints how often each verdict occurred. Exits with 1 if a change breaks a rule."""

import argparse
import sys
from collections import Counter
from tempfile import TemporaryDirectory

from tests.judges.participants.changes.judge import RIGHT, run


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.judges.participants.changes", description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--count", type=int, default=2_000, help="the number of changes")
    options = parser.parse_args()
    counts = Counter[str]()
    with TemporaryDirectory() as directory:
        for seed in range(options.seed, options.seed + options.count):
            for trial in run(seed, f"sqlite:///{directory}/shop.db"):
                if trial.verdict not in RIGHT and trial.verdict not in counts:
                    print(f"{trial.verdict}: {trial.description}\n")
                counts[trial.verdict] += 1
    for verdict, count in counts.most_common():
        print(f"{count:6} {verdict}")
    return int(not counts.keys() <= set(RIGHT))


if __name__ == "__main__":
    sys.exit(main())
