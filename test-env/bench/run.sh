#!/usr/bin/env bash
# Runs the benchmark under whose name it was called. Every command in this directory is a link to this script.
set -euo pipefail
cd "$(dirname "$0")/../.."
# shellcheck source=test-env/packages.sh
. test-env/packages.sh

name=${0##*/}
entry=$(awk -v name="$name" '$1 == "==" { selected = ($2 == name) } selected' test-env/bench/benchmarks.txt)
if [ -z "$entry" ]; then
    echo "$0: test-env/bench/benchmarks.txt has no entry '$name'. Run one of the links, such as test-env/bench/takeover." >&2
    exit 2
fi

read -ra heading <<<"$entry"
LAB_PACKAGES+=("${heading[@]:2}")
SCRIPT_HELP=${entry#*$'\n'}

if [ "$name" = applications ]; then
    for application; do
        case ${application%%-*} in
        ftp) LAB_PACKAGES+=(vsftpd lftp) ;;
        tftp) LAB_PACKAGES+=(tftpd-hpa tftp-hpa) ;;
        nginx | openvpn | memcached | coturn | iperf3) LAB_PACKAGES+=("${application%%-*}") ;;
        esac
    done
fi

run_lab "$name" "$@"
