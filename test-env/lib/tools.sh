# shellcheck shell=bash
# Finds or installs the development tools that not every distribution packages. Source it from the root of the checkout.

TOOLS=$(realpath -m "${CARGO_TARGET_DIR:-target}/tools")

# find_tool NAME VERSION
# Makes NAME available in PATH. An installed copy is preferred; otherwise VERSION is fetched from conda-forge into
# target/tools if micromamba is available. Returns 1 if neither works.
find_tool() {
    local name=$1 version=$2
    command -v "$name" >/dev/null && return
    if [ ! -x "$TOOLS/$name/bin/$name" ] && command -v micromamba >/dev/null; then
        echo "Installing $name $version from conda-forge into $TOOLS/$name" >&2
        micromamba create --quiet --yes --prefix "$TOOLS/$name" --override-channels --channel conda-forge \
            "$name=$version" >&2 || rm -rf "${TOOLS:?}/$name"
    fi
    [ -x "$TOOLS/$name/bin/$name" ] || return 1
    PATH=$PATH:$TOOLS/$name/bin
}

# Makes `cargo nextest` available, and builds it from crates.io as a last resort.
need_nextest() {
    # The oldest version that .config/nextest.toml accepts. It builds with the workspace's minimum Rust version.
    local version=0.9.100
    cargo nextest --version >/dev/null 2>&1 && return
    find_tool cargo-nextest "$version" && return
    echo "Building cargo-nextest $version into $TOOLS/cargo-nextest. This takes a few minutes, once." >&2
    if ! CARGO_PROFILE_DEV_DEBUG=false CARGO_INCREMENTAL=0 cargo install --locked --debug --root "$TOOLS/cargo-nextest" \
        --version "$version" cargo-nextest ||
        ! find_tool cargo-nextest "$version"; then
        echo "$0: could not install cargo-nextest. Install it yourself (https://nexte.st) and try again." >&2
        exit 2
    fi
}
