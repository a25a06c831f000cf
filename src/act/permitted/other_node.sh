#!/bin/bash
# Says of a node of the cluster whether it has the program and the snippet's files, and puts these there. `attach` and `doctor`
# run it over ssh, on bash's stdin: before it the function `snippet`, which prints the snippet, and after it the calls.
root=${RBD_PREFLIGHT_ROOT-}

# program FOLDER...: prints where the program is, if it is there, and what it says of its release.
program() {
    local folder
    for folder; do
        if [ -x "$root$folder/rbd-preflight" ]; then
            echo "program $folder/rbd-preflight" "$(timeout 5 "$root$folder/rbd-preflight" --version 2>/dev/null </dev/null | head -n 1)"
            return
        fi
    done
    echo program
}

# file ask|write PATH: prints the state of the snippet's file. One that another release has written stays as it is.
file() {
    local path=$root$2 why
    if [ -e "$path" ] && ! grep -q rbd-preflight "$path" 2>/dev/null; then
        echo foreign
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
