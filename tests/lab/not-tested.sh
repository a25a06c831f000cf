# shellcheck shell=bash
# Keeps track of the tests that cannot run on this machine. Source it from the repository's root.
# `run-tests` appends to the same file, and `never-tested` reads it.

not_tested_file=target/times/not-tested
mkdir -p "${not_tested_file%/*}"
: >>"$not_tested_file"
not_tested_before=$(wc -l <"$not_tested_file")

# not_tested WHAT WHY
not_tested() { printf '%s\t%s\n' "$1" "$2" >>"$not_tested_file"; }

# name_not_tested: counts and names all that was recorded since this file was sourced.
name_not_tested() {
    local lines
    lines=$(tail -n "+$((not_tested_before + 1))" "$not_tested_file" | sort -u | sed 's/^/   /; s/\t/: /')
    [ -z "$lines" ] || printf 'NOT TESTED here (%d):\n%s\n' "$(wc -l <<<"$lines")" "$lines"
}
