"""Runs generated mixes, and prints one line for each. Exits with 1 if a mix breaks a rule."""

import argparse
import json
import sys

from tests.judges.client_mixes.generator import generate
from tests.judges.client_mixes.rules import find_faults
from tests.judges.client_mixes.world import run


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.judges.client_mixes", description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--count", type=int, default=300, help="the number of mixes")
    options = parser.parse_args()
    broken = 0
    for seed in range(options.seed, options.seed + options.count):
        mix = generate(seed)
        results = run(mix)
        faults = list(find_faults(mix, results))
        programs = [
            {"kind": program.kind, "rate": result.rate, "failed": result.failed}
            for program, result in zip(mix.programs, results, strict=True)
        ]
        print(json.dumps({"seed": seed, "programs": programs, "faults": faults}), flush=True)
        broken += bool(faults)
    print(f"{broken} of {options.count} mixes broke a rule", file=sys.stderr)
    return int(broken > 0)


if __name__ == "__main__":
    sys.exit(main())
