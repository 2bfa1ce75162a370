# shellcheck shell=bash
# Turns a binary into a Debian package or an RPM. Source it from the root of the checkout, in a shell with `set -e`.

shopt -s inherit_errexit

onemac_version() { sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml; }

# make_tree deb|rpm BINARY TREE [EMULATOR...]
# Installs that package's files from files.txt in TREE. EMULATOR runs a binary of another architecture.
make_tree() (
    local format=$1 tree=$3 work package mode source destination files
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    umask 022
    generate_files "$2" "$work/generated" "${@:4}"

    while read -r package mode source destination; do
        [[ $package == both || $package == "$format" ]] || continue
        mapfile -t files < <(compgen -G "${source/#generated\//$work/generated/}")
        if [ ${#files[@]} -eq 0 ]; then
            echo "$0: packaging/files.txt lists $source, which matches no file. Correct or remove that line." >&2
            exit 1
        fi
        mkdir -p "$tree/${destination%/*}"
        install -m "$mode" "${files[@]}" "$tree/$destination"
    done <packaging/files.txt

    if [ "$format" = deb ]; then
        # Debian 12 and Ubuntu 22.04 package their units in /lib.
        mkdir "$tree/lib"
        mv "$tree/usr/lib/systemd" "$tree/lib/"
    fi
)

# make_deb TREE ARCHITECTURE OUTPUT-DIRECTORY [LIBRARY-PACKAGE...]
# Prints the package's path. dpkg-shlibdeps looks for the binary's libraries in these .deb files, and then on this machine.
# OLDEST_GLIBC is the version of glibc that the binary is known to run with, if that has been checked.
make_deb() (
    local architecture=$2 version output work package library
    version=$(dpkg-parsechangelog --file agent/debian/changelog --show-field Version)
    output=$(realpath -m "$3")/onemac_${version}_$architecture.deb
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    umask 022

    # dpkg's tools expect the layout of a source package.
    package=$work/debian/onemac
    mkdir -p "$package/DEBIAN" "${output%/*}"
    cp -a "$1"/* "$package"
    cp agent/debian/{control,changelog} "$work/debian/"
    install -m 755 agent/debian/{postinst,prerm,postrm} "$package/DEBIAN/"
    for library in "${@:4}"; do dpkg-deb --raw-extract "$library" "$work/debian/${library##*/}"; done

    cd "$package" || exit
    find etc -type f -printf '/%p\n' | LC_ALL=C sort >DEBIAN/conffiles
    find etc lib usr -type f | LC_ALL=C sort | xargs -d '\n' md5sum >DEBIAN/md5sums

    cd "$work" || exit
    export DEB_HOST_ARCH=$architecture
    quietly dpkg-shlibdeps debian/onemac/usr/sbin/onemac
    # Debian asks for a newer glibc than the symbol versions need, for example for any call of sysconf.
    [ -z "${OLDEST_GLIBC-}" ] || sed -i -E "s/libc6 \(>= [^)]*\)/libc6 (>= $OLDEST_GLIBC)/" debian/substvars
    quietly dpkg-gencontrol -Pdebian/onemac
    quietly dpkg-deb --root-owner-group -Zxz -z1 --build debian/onemac "$output"
    echo "$output"
)

# make_rpm TREE VERSION OUTPUT-DIRECTORY [CPU]
# Prints the package's path. rpmbuild reads the libraries that it requires from the binary.
make_rpm() (
    local work package
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    umask 022

    quietly rpmbuild -bb ${4:+--target "$4"} --define "tree $1" --define "upstream $2" --define "_topdir $work" \
        --define "_rpmdir $work/RPMS" --define "_dbpath $work/db" --define '_buildhost localhost' packaging/onemac.spec
    package=$(find "$work/RPMS" -name '*.rpm')
    mkdir -p "$3"
    mv "$package" "$3/"
    realpath "$3/${package##*/}"
)

# set_aside_packages DIRECTORY
# Moves earlier builds to DIRECTORY-earlier. A rollback needs them, but a pattern such as DIRECTORY/*.deb must find only the new package.
set_aside_packages() {
    local package
    for package in "$1"/*; do
        [ -f "$package" ] || continue
        mkdir -p "$1-earlier"
        mv -f "$package" "$1-earlier/"
    done
}

# generate_files BINARY DIRECTORY [EMULATOR...]
generate_files() {
    local to=$2 shell
    local onemac=("${@:3}" "$(realpath "$1")")
    mkdir "$to"
    "${onemac[@]}" man --to "$to/man" >/dev/null
    for shell in bash zsh fish; do "${onemac[@]}" completions "$shell" >"$to/$shell"; done
    cp CHANGELOG.md "$to/changelog"
    cp agent/debian/changelog "$to/changelog.Debian"
    gzip --best --no-name "$to"/man/* "$to"/changelog*

    cp "$1" "$to/onemac"
    # This machine's strip cannot read a binary of another architecture. A release build is stripped anyway.
    [ $# -gt 2 ] || strip "$to/onemac"
}

# quietly COMMAND...: shows the command's output only if it fails.
quietly() {
    local output
    output=$("$@" 2>&1) && return
    printf '%s\n' "$output" "$0: $1 failed" >&2
    return 1
}
