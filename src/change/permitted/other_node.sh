#!/bin/bash
# Says of a node of the cluster whether it has the program and the snippet's files, and puts these there. `attach` and `doctor`
# run it over ssh, on bash's stdin: before it the functions `snippet` and `released`, which print the snippet and the
# checksums of all released ones, and after it the calls.
root=${RBD_PREFLIGHT_ROOT-}
tool=

# program FOLDER...: prints where the program is, if it is there, and what it says of its release.
program() {
    local folder
    for folder; do
        if [ -x "$root$folder/rbd-preflight" ]; then
            tool=$root$folder/rbd-preflight
            echo "program $folder/rbd-preflight" "$(timeout 5 "$root$folder/rbd-preflight" --version 2>/dev/null </dev/null | head -n 1)"
            return
        fi
    done
    echo program
}

# is_ours PATH: it is a released snippet, or a link to the program. The node's own package may know later releases.
is_ours() {
    local sum
    [ -f "$1" ] && sum=$(sha256sum <"$1") || return
    { released; cat "$root/usr/share/rbd-preflight/hooks/released.sha256" 2>/dev/null; } | grep -qxF "${sum%% *}" ||
        [ "$1" -ef "$tool" ]
}

# file ask|write PATH: prints the state of the snippet's file. One that another release has written stays as it is.
file() {
    local path=$root$2 why
    if [ -e "$path" ] && ! is_ours "$path"; then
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

# The storage itself has to be there.
write() {
    local folder=${1%/*} new
    [ -d "$folder" ] || mkdir -m 755 "$folder" || return
    new=$(mktemp "$folder/.rbd-preflight.XXXXXX") || return
    if snippet >"$new" && chmod 755 "$new" && sync "$new" && mv -fT "$new" "$1"; then return; fi
    rm -f "$new"
    return 1
}
