# shellcheck shell=bash
# Helpers shared by the lab's commands: error messages, pid files, and stopping processes.
# A lab is a single directory. Everything the lab creates is in it, and is removed when it stops.

me=${0##*/}
here=$(cd -- "$(dirname -- "${BASH_SOURCE[0]}")" && pwd)

say() { printf '%s: %s\n' "$me" "$*" >&2; }

# die WHAT [WHAT-TO-DO]
die() {
    say "$1"
    if [ $# -gt 1 ]; then printf '    %s\n' "$2" >&2; fi
    exit 1
}

# The usage text is the comment at the top of the command itself.
usage() {
    sed -n '2,/^[^#]/{s/^# \{0,1\}//p}' "$0" >&2
    exit 2
}

# need PROGRAM...: fails if a program is missing, and prints the command that installs it.
need() {
    local program
    for program; do
        command -v "$program" >/dev/null ||
            die "$program is not installed" "run: $here/install"
    done
}

# pid_of FILE NEEDLE: prints the process ID in FILE, if that process is alive and is ours. A pid
# file can outlive its process and the ID can be reused, so the command line must contain NEEDLE
# before the process is sent any signal.
pid_of() {
    local pid
    [ -s "$1" ] || return 1
    pid=$(tr -d '[:space:]' <"$1")
    [ -n "$pid" ] && [ -r "/proc/$pid/cmdline" ] || return 1
    tr '\0' ' ' 2>/dev/null <"/proc/$pid/cmdline" | grep -qF -- "$2" || return 1
    printf '%s\n' "$pid"
}

# state_of FILE NEEDLE: prints running, paused or dead.
state_of() {
    local pid
    pid=$(pid_of "$1" "$2") || { echo dead; return; }
    # The state follows the command name, which may itself contain spaces and parentheses.
    case $(sed 's/.*) //' "/proc/$pid/stat" 2>/dev/null) in
        T*) echo paused ;;
        Z* | '') echo dead ;;
        *) echo running ;;
    esac
}

# end_process FILE NEEDLE: sends SIGKILL, and waits until the process is gone.
end_process() {
    local pid tries=0
    if pid=$(pid_of "$1" "$2"); then
        kill -KILL "$pid" 2>/dev/null || true
        while [ "$(state_of "$1" "$2")" != dead ]; do
            tries=$((tries + 1))
            [ "$tries" -le 100 ] || { say "process $pid ($1) does not go away"; return 1; }
            sleep 0.05
        done
    fi
    rm -f -- "$1"
}

# open_lab DIR: sets LAB, FSID, MON_HOST, MONHOST, NETNS and ADDRESS. Fails if DIR is not a lab.
open_lab() {
    [ -f "$1/env" ] || die "$1 is no lab, or it was never started" "run: $here/ceph start $1"
    # shellcheck disable=SC1091
    . "$1/env"
}

# exec_in_net COMMAND...: execs the command in the network of the lab's Ceph. in_net runs it there
# in a subshell.
exec_in_net() {
    if [ -n "${NETNS:-}" ]; then exec nsenter --net="/run/netns/$NETNS" -- "$@"; fi
    exec "$@"
}
# Without `return`, `set -e` would end the shell in here, and the message of an EXIT trap would go
# wherever the caller has redirected the command's output.
in_net() { (exec_in_net "$@") || return; }
