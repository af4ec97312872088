"""Tests of `docs/reference/test-files.md`. `run.sh` starts them."""
