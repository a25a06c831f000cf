"""login.py ROOT COMMAND...

Runs the command in a real terminal and with a login UID, as `ssh -t` does, and adds it to the
processes in the file tree ROOT. Prints the command's process ID and the terminal's name, and then
all that the terminal shows. Its own input is typed there, and its end closes the terminal.
"""

import os
import pty
import select
import sys
from pathlib import Path


def log_in(root: Path, command: list[str]) -> None:
    Path("/proc/self/loginuid").write_text("0")
    process = root / "proc" / str(os.getpid())
    process.mkdir(parents=True)
    for name in ("stat", "loginuid"):
        (process / name).symlink_to(f"/proc/{os.getpid()}/{name}")
    terminal = os.ttyname(0).removeprefix("/dev/")
    link = root / "dev" / terminal
    link.parent.mkdir(parents=True, exist_ok=True)
    link.unlink(missing_ok=True)
    link.symlink_to(f"/dev/{terminal}")
    print(os.getpid(), terminal, flush=True)
    os.execvp(command[0], command)


def relay(terminal: int) -> None:
    """Returns at the end of the input, or when the command has closed the terminal."""
    while True:
        for source in select.select([0, terminal], [], [])[0]:
            try:
                data = os.read(source, 4096)
            except OSError:
                return
            if not data:
                return
            os.write(terminal if source == 0 else 1, data)


def main() -> None:
    pid, terminal = pty.fork()
    if pid == 0:
        log_in(Path(sys.argv[1]), sys.argv[2:])
    relay(terminal)
    os.close(terminal)
    os.waitpid(pid, 0)


main()
