"""Observes the keys of `config.toml`, `evalmesh.toml` and its profiles, for facts.py.

The directory `settings` has a sample of each file, with every key and every fixed value. Each
becomes a *setting*: a TOML document of one line, such as `profile = [{ git = "probed" }]`.
"""

import json
import re
import sys
import tomllib

from harness import HERE, Mesh

UNKNOWN_KEY = "no_such_key"
NODE_ID = "58" + "66" * 31
# The keys of this table are command lines.
FREE_TABLE = "inputs"


def split(table):
    """Yields each key of a table with its value, and an unknown key for each table in it."""
    yield f"{UNKNOWN_KEY} = true"
    for key, value in table.items():
        if key == FREE_TABLE:
            yield from (f"{key}.{json.dumps(it)} = {json.dumps(value[it])}" for it in value)
        elif isinstance(value, dict):
            yield from (f"{key}.{inner}" for inner in split(value))
        elif isinstance(value, list) and value and isinstance(value[0], dict):
            yield from (f"{key} = [{{ {inner} }}]" for item in value for inner in split(item))
        else:
            yield f"{key} = {json.dumps(value)}"


def is_taken_by_project(mesh, setting):
    (mesh.project / "evalmesh.toml").write_text(setting)
    return mesh.attempt("run", "true").returncode == 0


def is_taken_by_node(mesh, setting):
    key = setting.split()[0]
    needed = f'artifact_signers = ["{NODE_ID}"]' if key == "artifacts" else ""
    (mesh.folder / "a/config.toml").write_text(f"{setting}\n{needed}")
    done = mesh.attempt("config", "--json")
    # A key that is skipped with a warning is not taken.
    return any(row["key"] == key and row["origin"] != "default"
               for row in map(json.loads, done.stdout.splitlines()))


def files(mesh, listed):
    """Tries the settings of the samples, and those that are listed as `FILE: SETTING`."""
    mesh = Mesh(mesh.binary, mesh.folder / "settings")
    (mesh.folder / "a").mkdir(0o700)
    for file, is_taken in [("evalmesh.toml", is_taken_by_project),
                           ("config.toml", is_taken_by_node)]:
        settings = {it.removeprefix(f"{file}: ") for it in listed if it.startswith(file)}
        settings.update(split(tomllib.loads((HERE / "settings" / file).read_text())))
        for setting in settings:
            if is_taken(mesh, setting):
                yield f"takes {file}: {setting}"
            elif UNKNOWN_KEY in setting:
                yield f"refuses {file}: {setting}"
            else:
                print(f"{file} refuses {setting}", file=sys.stderr)
    yield from variables(mesh)


def variables(mesh):
    """Each key of `config.toml` is also an environment variable."""
    (mesh.folder / "a/config.toml").unlink()
    sample = tomllib.loads((HERE / "settings/config.toml").read_text())
    values = {f"EVALMESH_{key.upper()}": ",".join(value) if isinstance(value, list)
              else str(value).lower() for key, value in sample.items()}
    shown = Mesh(mesh.binary, mesh.folder, values).text("config")
    yield from (f"variable {name} config" for name in re.findall(r"# (EVALMESH_\w+)", shown))
