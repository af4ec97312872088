"""The parts of `variations.py`.

A *situation* is all that a run depends on: sources, flags, variables and places. A *trial* changes
one thing in it. A *series* is a project and the trials that follow each other on its warm cache.
"""
