"""An agent that has a model's code analyse a CSV file in a sandbox, and gets a file back.

    python examples/python_sandbox.py python.wasm examples/interpreter/sales.csv [MACHINE]

docs/guides/wasm.md says how to build python.wasm. The code sees only that one file. It runs on
MACHINE, unless any machine of the fleet has its result.
"""

import sys
from pathlib import Path

import evalmesh

MAX_ATTEMPTS = 3
TASK = "Write Python that reads data.csv, and writes statistics for each region to report.csv."
SOLUTION = """
import csv, statistics

amounts = {}
for row in csv.DictReader(open("data.csv", encoding="utf-8")):
    amounts.setdefault(row["region"], []).append(float(row["amount"]))
report = csv.writer(open("report.csv", "w", encoding="utf-8", newline=""))
report.writerow(["region", "mean", "deviation"])
for region, values in sorted(amounts.items()):
    report.writerow([region, statistics.mean(values), round(statistics.pstdev(values), 6)])
"""


def model(messages: list[str]) -> str:
    """Stands in for a language model. It guesses a column's name wrong until it sees the error."""
    return SOLUTION if "KeyError" in messages[-1] else SOLUTION.replace('"amount"', '"price"')


def analyse(interpreter: str, table: str, machine: str = "here") -> bytes:
    messages = [TASK]
    files = {"data.csv": Path(table)}
    for _ in range(MAX_ATTEMPTS):
        code = model(messages)
        try:
            result = evalmesh.run(
                interpreter, ["-c", code], files=files, cpu=10, memory=256 << 20, on=machine
            )
        except evalmesh.LimitExceeded as error:
            messages += [code, str(error)]
            continue
        print(f"status {result.status}, {result.origin}")
        if result.status == 0 and "report.csv" in result.files:
            return result.files["report.csv"]
        messages += [code, result.stderr.decode(errors="replace") or "There is no report.csv."]
    sys.exit(f"the model's code has failed:\n{messages[-1]}")


if __name__ == "__main__":
    if len(sys.argv) not in (3, 4):
        sys.exit(__doc__)
    Path("report.csv").write_bytes(analyse(*sys.argv[1:]))
    print("wrote report.csv")
