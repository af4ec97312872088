#!/usr/bin/env python3
"""Checks the documents against the repository and the program.

    tests/manual/run.py            checks all documents
    tests/manual/run.py PAGE..     checks only these
    tests/manual/run.py update     regenerates the command line reference and the table of tools

The program is $EVALMESH, or target/debug/evalmesh, built with all features. CONTRIBUTING.md says
how to write examples that run here.
"""

import sys
from concurrent.futures import ThreadPoolExecutor

import generated
import links
import transcripts
from pages import ROOT, Page, tracked_files


def main(arguments: list[str]) -> int:
    if arguments == ["update"]:
        generated.update()
        return 0
    files = tracked_files()
    pages = [Page(ROOT / name) for name in arguments or files if name.endswith(".md")]
    if len(pages) < len(arguments):
        sys.exit(__doc__)
    problems = [problem for page in pages for problem in links.check_page(page)]
    if not arguments:
        problems += [*links.check_sources(files), *generated.check()]
    with ThreadPoolExecutor(2) as pool:
        for found in pool.map(lambda page: transcripts.run(page, files), pages):
            problems += found
    for problem in problems:
        print(problem, file=sys.stderr)
    print(f"{len(pages)} pages, {len(problems)} problems")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
