"""The shells from which commands are started: their variables, PATH and terminal."""

import os
from dataclasses import dataclass, field
from pathlib import Path


@dataclass(frozen=True)
class Shell:
    """Differences from the user's login shell."""

    name: str
    variables: dict[str, str] = field(default_factory=dict)
    without: tuple[str, ...] = ()
    # Further folders at the front of the PATH, below the home. They hold no tool of any project.
    folders: tuple[str, ...] = ()
    reorders_path: bool = False
    # The width of the terminal, or 0 for pipes.
    width: int = 0


DESKTOP = {
    "LANG": "C.UTF-8", "SHELL": "/bin/bash", "SHLVL": "1", "EDITOR": "vim", "DISPLAY": ":0",
    "TERM": "xterm-256color", "COLORTERM": "truecolor", "VTE_VERSION": "7600",
    "GNOME_TERMINAL_SCREEN": "/org/gnome/Terminal/screen/5c1d0e7a", "XDG_SESSION_ID": "2",
    "GNOME_TERMINAL_SERVICE": ":1.112", "XDG_SESSION_TYPE": "x11", "XDG_CURRENT_DESKTOP": "GNOME",
    "LS_COLORS": "di=01;34:ln=01;36",
}
GNOME_TERMINAL = ("VTE_VERSION", "GNOME_TERMINAL_SCREEN", "GNOME_TERMINAL_SERVICE")
TMUX = {
    "TERM": "tmux-256color", "TERM_PROGRAM": "tmux", "TERM_PROGRAM_VERSION": "3.4", "SHLVL": "2",
    "TMUX": "/tmp/tmux-1000/default,48211,0", "TMUX_PANE": "%3",
}
EDITOR = {
    "TERM_PROGRAM": "vscode", "TERM_PROGRAM_VERSION": "1.105.1", "VSCODE_INJECTION": "1",
    "GIT_ASKPASS": "/usr/share/code/resources/app/extensions/git/dist/askpass.sh",
    "VSCODE_GIT_ASKPASS_NODE": "/usr/share/code/code", "CHROME_DESKTOP": "code.desktop",
    "VSCODE_GIT_IPC_HANDLE": "/run/user/1000/vscode-git-7f3a9c01d2.sock", "GDK_BACKEND": "x11",
    "ORIGINAL_XDG_CURRENT_DESKTOP": "GNOME", "XDG_CURRENT_DESKTOP": "Unity",
}
AGENT = {
    "CLAUDECODE": "1", "CLAUDE_CODE_ENTRYPOINT": "cli", "GIT_EDITOR": "true", "SHLVL": "3",
    "CLAUDE_CODE_SESSION_ID": "0b6f6c1e-52a4-4f0e-9d57-3e8f1a2c7b90",
    "COREPACK_ENABLE_AUTO_PIN": "0", "NoDefaultCurrentDirectoryInExePath": "1",
}
# What the second user exports. None of it concerns any of the projects.
UNRELATED = {
    "AWS_PROFILE": "staging", "KUBECONFIG": "/etc/kube/staging.yaml", "PAGER": "less",
    "FZF_DEFAULT_OPTS": "--height 40%", "EDITOR": "nano", "SHELL": "/bin/zsh",
    "XDG_CURRENT_DESKTOP": "KDE", "XDG_SESSION_ID": "7", "KONSOLE_VERSION": "230805",
}

LOGIN = Shell("login shell")
COLLEAGUE = Shell("another user's shell", UNRELATED, GNOME_TERMINAL, (".local/bin",))
# Each of the others could be answered by a run in the first.
WITH_PIPES = [
    LOGIN,
    Shell("tmux, into a pipe", TMUX, folders=(".local/bin",), reorders_path=True),
    Shell("coding agent", AGENT, folders=(".local/bin", ".agent/bin"), reorders_path=True),
]
AT_TERMINALS = [
    Shell("terminal, 100 columns", width=100),
    Shell("editor's terminal, 143 columns", EDITOR, GNOME_TERMINAL, (".editor/bin",), width=143),
    Shell("tmux, 80 columns", TMUX, reorders_path=True, width=80),
]


def variables_of(shell: Shell, home: Path, path: list[Path]) -> dict[str, str]:
    for name in shell.folders:
        script = home / name / "notes"
        if not script.exists():
            script.parent.mkdir(parents=True, exist_ok=True)
            script.write_text("#!/bin/sh\ncat ~/notes.txt\n")
            script.chmod(0o755)
    path = [home / name for name in shell.folders] + (
        reordered(path) if shell.reorders_path else path
    )
    inherited = {name: value for name, value in DESKTOP.items() if name not in shell.without}
    return {**inherited, **shell.variables, "PATH": os.pathsep.join(map(str, path))}


def reordered(path: list[Path]) -> list[Path]:
    """Moves each folder ahead of those with which it shares no name of a program."""
    result: list[Path] = []
    for folder in path:
        names, place = set(os.listdir(folder)), len(result)
        while place and names.isdisjoint(os.listdir(result[place - 1])):
            place -= 1
        result.insert(place, folder)
    return result
