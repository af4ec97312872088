#!/usr/bin/env python3
"""Tests situations in which a cache easily gives a wrong answer or changes a command. The tests
are in the directory `exact`, in one module for each kind of situation.

    tests/differential/exact.py [unittest's arguments]    tests $EVALMESH, or the debug build

Needs root, x86-64, make, cc, c++, clang, ctest, cargo, cargo-nextest, meson, go, gzip, socat
and util-linux.
"""

import unittest

if __name__ == "__main__":
    unittest.main("exact")
