"""What remains of a program's output on a terminal."""

import re
import sys

CONTROL = re.compile(r"(\x1b\[[0-?]*[ -/]*[@-~]|\x1b\].*?(?:\x07|\x1b\\)|\x1b\(B|[\x0f\r\n])")
MOVE = re.compile(r"\x1b\[(\d*)([ABDG])")


def screen(output: str, width: int = 0) -> list[str]:
    """The lines without colours and erased progress bars. Wrapped lines are joined again."""
    terminal = Terminal(width or sys.maxsize)
    for index, part in enumerate(CONTROL.split(output)):
        if index % 2:
            terminal.control(part)
        else:
            terminal.write(part)
    rows = range(max(terminal.rows, default=0) + 1)
    ended = (terminal.rows.get(row, "") + ("" if row in terminal.wraps else "\n") for row in rows)
    return "".join(ended).splitlines()


class Terminal:
    def __init__(self, width: int) -> None:
        self.width, self.row, self.column = width, 0, 0
        self.rows: dict[int, str] = {}
        # Rows whose text goes on in the next one.
        self.wraps: set[int] = set()

    def write(self, text: str) -> None:
        while text:
            if self.column >= self.width:
                # Progress bars end a line by padding it to the width.
                if not self.rows.get(self.row, "").endswith("  "):
                    self.wraps.add(self.row)
                self.row, self.column = self.row + 1, 0
            room, old = self.width - self.column, self.rows.get(self.row, "")
            part, text = text[:room], text[room:]
            end = self.column + len(part)
            self.rows[self.row] = old[: self.column].ljust(self.column) + part + old[end:]
            self.column = end

    def control(self, code: str) -> None:
        if code == "\n":
            self.wraps.discard(self.row)
            self.row, self.column = self.row + 1, 0
        elif code == "\r":
            self.column = 0
        elif code in ("\x1b[K", "\x1b[0K"):
            self.erase(self.row, self.column)
        elif code == "\x1b[2K":
            self.erase(self.row, 0)
        elif code in ("\x1b[J", "\x1b[0J"):
            for row in [row for row in self.rows if row >= self.row]:
                self.erase(row, self.column if row == self.row else 0)
        elif move := MOVE.fullmatch(code):
            count, kind = max(1, int(move[1] or 1)), move[2]
            if kind in "AB":
                self.row = max(0, self.row + (count if kind == "B" else -count))
            else:
                self.column = count - 1 if kind == "G" else max(0, self.column - count)

    def erase(self, row: int, column: int) -> None:
        self.rows[row] = self.rows.get(row, "")[:column]
        self.wraps.discard(row)
