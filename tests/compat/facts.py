#!/usr/bin/env python3
"""Checks that all that releases offered is still offered, as listed in facts.txt.

    tests/compat/facts.py           checks $EVALMESH, or target/debug/evalmesh, and the clients
    tests/compat/facts.py record    adds what they offer, for a release; removes nothing

Facts are worded so that a compatible change only adds some. The lines of the list:

    accepts WORD..        the parser takes this subcommand or flag, even if --help hides it
    variable NAME WORD..  the subcommand's help names this environment variable
    documents CODE        --help explains this exit code
    exit CODE: CASE       the real command ends with this code
    json CASE: PATH TYPE  the real command or response has this field; no type if it was null
    sets NAME: CASE       the command sets this environment variable
    writes FILE: CASE     the command writes this file
    status CODE: CASE     the real HTTP request gets this status
    says WHAT: CASE       its response has this header, event or kind of error
    openapi ROUTE ..      /v1/openapi.json has this route, field, type or value
    metric NAME ..        the node has this metric, with this type, label or value of a label
    takes FILE: SETTING   the file may have this setting; see settings.py
    refuses FILE: SETTING the file may not; so a key that is dropped cannot go unnoticed
    python ..             see python_client.py
    typescript ..         see typescript_client.mjs
"""

import sys
import tempfile

import routes
import settings
from harness import (
    CLIENTS,
    HERE,
    NODE,
    PYTHON,
    TYPESCRIPT,
    Cases,
    Mesh,
    binary_under_test,
    driver_variables,
    enter_namespaces,
    upstream,
)

import cli

LIST = HERE / "facts.txt"


def observe(listed):
    def rest_of(start):
        return [fact.removeprefix(start) for fact in listed if fact.startswith(start)]

    with tempfile.TemporaryDirectory() as folder, upstream():
        mesh = Mesh(binary_under_test(), folder, driver_variables())
        cases = Cases(mesh)
        cases.facts.update(cli.parser(mesh, rest_of("accepts ")))
        cases.facts.update(mesh.client(PYTHON, HERE / "python_client.py", CLIENTS / "python"))
        cases.facts.update(
            mesh.client(NODE, HERE / "typescript_client.mjs", TYPESCRIPT, CLIENTS / "node"))
        with mesh.up("a", "--grant", "eval"):
            for step in [cli.programs, cli.slots, routes.api, routes.proxy, cli.commands, cli.maps,
                         cli.tapes, cli.fleet, routes.metrics, cli.operation, cli.init]:
                step(cases)
        cases.facts.update(settings.files(mesh, rest_of("takes ")))
        for step in [cli.service, cli.ledger, cli.simulator]:
            step(cases)
        return cases.facts


def instead(lost, facts):
    """What the same case gives now, if the lost fact is about an exit code or a status."""
    kind, case = lost.split()[0], lost.partition(":")[2]
    if kind not in ["exit", "status"]:
        return ""
    now = [it for it in facts if it.startswith(f"{kind} ") and it.partition(":")[2] == case]
    return "".join(f" (now {it.partition(':')[0]})" for it in now)


def main():
    if sys.argv[1:] not in [[], ["record"]]:
        sys.exit(__doc__)
    enter_namespaces()
    listed = set(LIST.read_text().splitlines())
    facts = observe(listed)
    for fact in sorted(listed - facts):
        print(f"no longer true: {fact}{instead(fact, facts)}")
    print(f"{len(listed & facts)} of {len(listed)} released facts hold")
    if sys.argv[1:] == ["record"]:
        # A field with a type needs no line without one.
        untyped = {fact.rpartition(" ")[0] for fact in facts if fact.startswith("json ")}
        LIST.write_text("".join(f"{fact}\n" for fact in sorted(listed | (facts - untyped))))
    sys.exit(not listed <= facts)


if __name__ == "__main__":
    main()
