# packaging/build-rpm builds this. It defines `upstream`, the version, and `tree`, which has the files of files.txt.
Name:           onemac
Version:        %{upstream}
Release:        1%{?dist}
Summary:        Highly available virtual IP with every server active
License:        GPL-3.0-or-later
# Checks and hooks are started with setpriv.
Requires:       /usr/bin/setpriv
Recommends:     nftables

# The binary is already stripped, and may be for another architecture.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none

%description
onemac gives a group of Linux servers one virtual IP (VIP). Unlike with
keepalived, every server is active and takes a share of the clients. When a
server fails, the others take over its clients in under a second.

%prep

%build

%install
cp -a "%{tree}"/* "%{buildroot}"
# The package owns every file, and the directories that are named after it.
find "%{buildroot}" -mindepth 1 -type f -printf '/%%P\n' -o -printf '%%%%dir /%%P\n' |
    sed -e '/^%%dir/ { /onemac/!d }' -e 's,^/etc/,%%config(noreplace) &,' -e 's,^/usr/share/licenses/,%%license &,' >files.list

%post
[ ! -d /run/systemd/system ] || systemctl daemon-reload || :
# Until NetworkManager has read onemac.conf, it can remove the VIPs. Reloading only its configuration leaves connections alone.
if [ -d /run/systemd/system ] && systemctl --quiet is-active NetworkManager; then
    nmcli general reload conf ||
        echo "onemac: NetworkManager may still manage onemac's interfaces. Run: systemctl reload NetworkManager" >&2
    # The file applies only to new interfaces. This releases those of a running agent, and keeps their addresses.
    for interface in /sys/class/net/onemac*; do
        [ ! -e "$interface" ] || nmcli device set "${interface##*/}" managed no || :
    done
fi
# Returns whether the restart was refused for a reason that would also keep this host from serving after a boot.
is_unusable() {
    case $reply in
    *" is refused: it runs as root"*) return 0 ;;
    esac

    # The file of an agent in a container may not exist here.
    file=$(onemac status --json --run-dir "$dir" 2>/dev/null | sed -n 's|^ *"config": "\(/.*\)",*$|\1|p')
    [ -f "$file" ] || return 1

    checked=0
    errors=$(onemac check "$file" 2>&1) || checked=$?
    [ "$checked" = 2 ] || return 1
    case $reply in
    *"$errors"*) ;;
    *) echo "$errors" >&2 ;;
    esac
}
# On an upgrade, running agents switch to the new binary in place, which clients do not notice.
result=0
for dir in /run/onemac /run/onemac@*; do
    onemac status --run-dir "$dir" >/dev/null 2>&1 || continue
    refused=0
    reply=$(onemac restart --run-dir "$dir" 2>&1) || refused=$?
    echo "$reply" >&2
    [ "$refused" != 0 ] || continue

    if is_unusable; then
        result=1
        echo "onemac: ${dir#/run/} keeps serving with the old binary, but the new one would fail at the next boot." \
            "Fix the error above. If you edit the config file, do so on every host, and run 'onemac reload --run-dir $dir' there." \
            "Then run: onemac restart --run-dir $dir" >&2
    else
        echo "onemac: ${dir#/run/} is still running the old binary. The message above says why. To retry, run: onemac restart --run-dir $dir" >&2
    fi
done
exit "$result"

%preun
# Before the package is removed, each agent hands its clients over to the other hosts.
if [ "$1" = 0 ] && [ -d /run/systemd/system ]; then
    systemctl disable --now onemac.service || :
    systemctl stop 'onemac@*.service' || :
    for dir in /run/onemac /run/onemac@*; do
        # An agent that still responds was not started by these units, and may be in a container.
        [ -d "$dir" ] && ! onemac status --run-dir "$dir" >/dev/null 2>&1 || continue
        onemac clean --run-dir "$dir" >/dev/null 2>&1 || :
    done
fi

%postun
[ ! -d /run/systemd/system ] || systemctl daemon-reload || :

%files -f files.list

%changelog
* Sat Jan 09 2027 onemac maintainers <onemac@example.org> - 0.13.0-1
- See /usr/share/doc/onemac/changelog.gz.

* Fri Jan 08 2027 onemac maintainers <onemac@example.org> - 0.12.0-1
- See /usr/share/doc/onemac/changelog.gz.

* Mon Jan 04 2027 onemac maintainers <onemac@example.org> - 0.11.0-1
- See /usr/share/doc/onemac/changelog.gz.

* Sun Jan 03 2027 onemac maintainers <onemac@example.org> - 0.10.0-1
- See /usr/share/doc/onemac/changelog.gz.

* Sat Jan 02 2027 onemac maintainers <onemac@example.org> - 0.9.0-1
- See /usr/share/doc/onemac/changelog.gz.

* Sat Jan 02 2027 onemac maintainers <onemac@example.org> - 0.8.0-1
- See /usr/share/doc/onemac/changelog.gz.

* Fri Jan 01 2027 onemac maintainers <onemac@example.org> - 0.7.0-1
- See /usr/share/doc/onemac/changelog.gz.

* Fri Jan 01 2027 onemac maintainers <onemac@example.org> - 0.6.0-1
- See /usr/share/doc/onemac/changelog.gz.

* Thu Dec 31 2026 onemac maintainers <onemac@example.org> - 0.5.0-1
- See /usr/share/doc/onemac/changelog.gz.

* Thu Dec 31 2026 onemac maintainers <onemac@example.org> - 0.4.0-1
- See /usr/share/doc/onemac/changelog.gz.

* Wed Dec 30 2026 onemac maintainers <onemac@example.org> - 0.3.0-1
- See /usr/share/doc/onemac/changelog.gz.
