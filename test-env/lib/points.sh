# What must hold, point by point: sourced by scripts that set `dir` and `broken=0`, and define `logs`, which shows what helps
# where a point is broken; `setup` may say of what the points are.
# shellcheck shell=bash disable=SC2034,SC2154 # the scripts set and use these
point() { # point WHAT COMMAND...
    local what=${setup:+$setup: }$1
    if "${@:2}" >"$dir/said" 2>&1; then echo "ok      $what"; else
        echo "BROKEN  $what"
        sed 's/^/        /' "$dir/said"
        logs
        broken=1
        false
    fi
}
until_() { # until_ SECONDS COMMAND...
    local end=$((SECONDS + $1))
    until "${@:2}" >"$dir/look" 2>&1; do
        [ $SECONDS -lt $end ] || { cat "$dir/look"; return 1; }
        sleep 0.3
    done
}
log_of() { # log_of HOST: its last lines
    [ ! -e "$dir/$1.log" ] || tail -n 8 "$dir/$1.log" | sed "s/^/        log of $1: /"
}
