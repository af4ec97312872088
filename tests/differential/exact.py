#!/usr/bin/env python3
"""Tests situations in which a cache easily gives a wrong answer or changes a command. The tests
are in the directory `exact`, in one module for each kind of situation.

    tests/differential/exact.py [unittest's arguments]    tests $EVALMESH, or the debug build
    tests/differential/exact.py --share 1/2               the first of two runs that share them

Needs root, x86-64, make, cc, c++, clang, ctest, cargo, cargo-nextest, meson, go, gzip, socat
and util-linux.
"""

import argparse
import sys
import unittest

import exact


def share(text: str) -> list[str]:
    """The classes of one of several runs, which together have each class once."""
    number, count = map(int, text.split("/"))
    if not 1 <= number <= count <= len(exact.__all__):
        raise ValueError(text)
    return exact.__all__[number - 1::count]


if __name__ == "__main__":
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--share", type=share)
    options, others = parser.parse_known_args()
    unittest.main(exact, defaultTest=options.share, argv=[sys.argv[0], *others])
