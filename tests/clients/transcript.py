"""The commands of a manual page, with their hosts and their output. `tests/guest` links to this file."""

import re
from dataclasses import dataclass

# A command continues in a here-document or in indented lines. Its output follows.
STEP = re.compile(
    r"^# On (?P<host>.+)|^\$ (?P<command>.*<<END\n(?:.*\n)*?END|.*(?:\n  .*)*)(?P<shown>(?:\n[^$#`].*)*)",
    re.MULTILINE,
)


@dataclass
class Step:
    host: str
    command: str
    shown: str

    def is_repeated(self) -> bool:
        return "# repeat" in self.command

    def changes_the_shell(self) -> bool:
        return re.match(r"(export|cd) |\w+=", self.command) is not None

    def accepts(self, code: int, output: str) -> bool:
        """Whether the result is that of the page. `...` is any text, and words with digits may vary."""
        if code != (2 if self.shown.startswith("kvctl: not executed") else 0):
            return False
        shown, output = (" ".join(re.sub(r"[\w.]*\d[\w.]*", "N", it).split()) for it in (self.shown, output))
        pattern = ".*".join(re.escape(part.strip()) for part in shown.split("..."))
        return not shown or re.fullmatch(pattern, output) is not None


def steps(page: str) -> list[Step]:
    found, host = [], ""
    for match in STEP.finditer(page):
        if match["host"]:
            host = match["host"]
        else:
            found.append(Step(host, match["command"], match["shown"].strip()))
    assert len(found) == len(re.findall(r"(?m)^ *\$ ", page)) > 0, "a command is indented, or there is none"
    return found
