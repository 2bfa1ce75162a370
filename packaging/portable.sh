# shellcheck shell=bash
# Builds a binary that needs only glibc 2.28 and libmnl. Source it from the root of the checkout, after
# test-env/packages.sh.
#
# libnftnl and OpenSSL are Debian 12's, linked statically. glibc stays dynamic, because `user:` in exec checks looks up
# users through the host's NSS modules. Debian has no static libmnl, but every host with iproute2 has the shared one.
# zig provides the stubs of the old glibc, for any architecture.

GLIBC=2.28
# The Debian packages that are linked into the binary or copied into the image.
BUNDLED=(libnftnl-dev libssl-dev libmnl0 libc6 util-linux libcap-ng0 busybox ca-certificates)

# fetch_bundled DIRECTORY DEBIAN-ARCHITECTURE
# Downloads the bundled packages, unpacks them in DIRECTORY/root, and collects what the linker needs.
fetch_bundled() {
    local directory=$1 file
    rm -rf "$directory"/{debs,root}
    mkdir -p "$directory"/{debs,lib,include,apt/sources}
    while read -r file; do
        sed -E 's/^Types: deb$/& deb-src/; s/^deb (.*)/&\ndeb-src \1/' "$file" >"$directory/apt/sources/${file##*/}"
    done < <(sources)
    private_apt "$directory/apt" "$2" -o Dir::Etc::SourceList=/dev/null -o Dir::Etc::SourceParts="$directory/apt/sources"
    (cd "$directory/debs" && "${PRIVATE_APT[@]}" download "${BUNDLED[@]}")
    for file in "$directory"/debs/*.deb; do dpkg-deb --extract "$file" "$directory/root"; done
    # With the original timestamps, the crates that wrap these libraries are not compiled again in every run.
    cp -p "$directory"/root/usr/lib/*/lib{nftnl,ssl,crypto}.a "$directory/lib/"
    # nftnl-sys always asks for the shared library, so this linker script redirects it.
    echo "INPUT($directory/lib/libnftnl.a)" >"$directory/lib/libnftnl.so"
    cp -p "$directory"/root/usr/lib/*/libmnl.so.0 "$directory/lib/libmnl.so"
    cp -rp "$directory"/root/usr/include/{,*/}openssl "$directory/include/"
}

# build_portable WORK-DIRECTORY CPU DEBIAN-ARCHITECTURE PROFILE
# Leaves the binary in cargo's usual place for the target CPU-unknown-linux-gnu.
build_portable() (
    local tools=$1/tools libraries=$1/$3
    if [ ! -x "$tools/bin/cargo-zigbuild" ]; then
        python3 -m venv "$tools"
        "$tools/bin/pip" install --quiet cargo-zigbuild==0.24.0 ziglang==0.15.2
    fi
    PATH=$tools/bin:$PATH
    export LIBNFTNL_LIB_DIR=$libraries/lib LIBMNL_LIB_DIR=$libraries/lib
    export OPENSSL_STATIC=1 OPENSSL_LIB_DIR=$libraries/lib OPENSSL_INCLUDE_DIR=$libraries/include
    # packaging/build-release moves the symbols to a separate file.
    export CARGO_PROFILE_RELEASE_STRIP=false CARGO_PROFILE_RELEASE_DEBUG=line-tables-only
    # cargo does not notice that a static library has changed, so make it link again.
    touch agent/src/main.rs
    cargo zigbuild --locked --profile "$4" -p onemac --bin onemac --target "$2-unknown-linux-gnu.$GLIBC" >&2
)

# check_portable BINARY
# Fails if the binary needs any library besides glibc and libmnl, or a newer glibc.
check_portable() {
    local libraries newest
    readelf --file-header "$1" >/dev/null || return
    libraries=$(readelf --dynamic "$1" | sed -n 's/.*(NEEDED).*\[\(.*\)\]/\1/p' |
        grep -vE '^(lib(c|m|dl|pthread|rt|util|mnl)|ld-linux[^.]*)\.so' | xargs) || true
    newest=$(readelf --version-info "$1" | grep -oP 'GLIBC_\K[0-9.]+' | sort -V | tail -n 1)
    [ -n "$libraries" ] || [ "$(printf '%s\n' "$newest" "$GLIBC" | sort -V | tail -n 1)" != "$GLIBC" ] || return 0
    echo "$1 is not portable: it needs glibc $newest${libraries:+ and $libraries}" >&2
    return 1
}
