#!/bin/bash
# Reports whether a cluster node has the program and the copies of the snippet, and writes missing
# copies on request. `attach` and `doctor` pipe this script to bash over ssh. They prepend the
# functions `snippet` (prints the snippet) and `released` (prints the checksums of all released
# snippets), and append the calls.
root=${RBD_PREFLIGHT_ROOT-}
tool=

# program FOLDER...: prints the program's path and version, if it is in one of the folders.
program() {
    local folder
    for folder; do
        if [ -x "$root$folder/rbd-preflight" ]; then
            tool=$root$folder/rbd-preflight
            echo "program $folder/rbd-preflight" "$(timeout 5 "$tool" --version 2>/dev/null </dev/null | head -n 1)"
            return
        fi
    done
    echo program
}

# is_ours PATH: whether the file is a released snippet or a link to the program. Also checks the
# list in the node's own package, which may include later releases.
is_ours() {
    local sum
    [ -f "$1" ] && sum=$(sha256sum <"$1") || return
    { released; cat "$root/usr/share/rbd-preflight/hooks/released.sha256" 2>/dev/null; } | grep -qxF "${sum%% *}" ||
        [ "$1" -ef "$tool" ]
}

# file ask|write PATH [MOUNT_POINT]: prints the state of this copy of the snippet. With `write`, it
# creates the copy if it is missing. An executable copy from another release is left alone.
file() {
    local path=$root$2 why
    if [ -n "${3-}" ] && ! findmnt -F "$root/proc/self/mountinfo" -M "$3" >/dev/null 2>&1; then
        echo "failed $3 is not mounted"
    elif [ -e "$path" ] && ! is_ours "$path"; then
        if [ -f "$path" ] && [ -x "$path" ]; then echo foreign runs; else echo foreign; fi
    elif [ -f "$path" ] && [ -x "$path" ]; then
        echo there
    elif [ "$1" = ask ]; then
        echo missing
    elif why=$(write "$path" 2>&1); then
        echo there
    else
        echo "failed ${why//$'\n'/ }"
    fi
}

# The storage's own directory must already exist.
write() {
    local folder=${1%/*} new
    [ -d "$folder" ] || mkdir -m 755 "$folder" || return
    new=$(mktemp "$folder/.rbd-preflight.XXXXXX") || return
    if snippet >"$new" && chmod 755 "$new" && sync "$new" && mv -fT "$new" "$1"; then return; fi
    rm -f "$new"
    return 1
}
