//! Runs the Debian package's maintainer scripts against stand-ins for `onemac` and systemd.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::fs;
use std::path::Path;
use std::process::Command;

/// Runs a script with `/run` moved to a temporary directory. `onemac` is the body of a shell
/// function. Returns the calls that the script made, followed by its messages.
fn run(script: &str, arguments: &[&str], onemac: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("debian")
        .join(script);
    run_text(&fs::read_to_string(path).unwrap(), arguments, onemac)
}

fn run_text(text: &str, arguments: &[&str], onemac: &str) -> String {
    run_expecting(0, text, arguments, onemac)
}

fn run_expecting(code: i32, text: &str, arguments: &[&str], onemac: &str) -> String {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().display();
    for name in ["run/systemd/system", "run/onemac", "run/onemac@dmz"] {
        fs::create_dir_all(dir.path().join(name)).unwrap();
    }
    let text = text
        .replace("/run/", &format!("{root}/run/"))
        .replace("/usr/share/onemac/", "onemac ")
        .replace("deb-systemd-", "deb_systemd_");
    let mut stand_ins =
        format!("calls={root}/calls\nonemac() {{ echo \"onemac $*\" >>$calls; {onemac}; }}\n");
    for name in [
        "systemctl",
        "networkctl",
        "deb_systemd_helper",
        "deb_systemd_invoke",
        "kill",
        "sleep",
    ] {
        stand_ins += &format!("{name}() {{ echo \"{name} $*\" >>$calls; }}\n");
    }
    let output = Command::new("sh")
        .args(["-c", &(stand_ins + &text), "script"])
        .args(arguments)
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    let calls = fs::read_to_string(dir.path().join("calls")).unwrap_or_default();
    calls + &String::from_utf8_lossy(&output.stderr)
}

/// Returns the RPM's script that lies between two sections.
fn rpm_script(section: &str, next: &str) -> &'static str {
    let spec = include_str!("../../packaging/onemac.spec");
    let (_, rest) = spec.split_once(&format!("\n{section}\n")).unwrap();
    rest.split_once(&format!("\n{next}")).unwrap().0
}

/// Upgrades an agent that refuses `count` restarts with this message. Returns the numbers of
/// attempts and full restarts.
fn upgrade(count: usize, message: &str) -> (usize, usize) {
    let onemac = format!(
        "[ $# = 1 ] || [ $1 = check ] || return 3
        [ $1 != restart ] || [ $(grep -c '^onemac restart' $calls) -gt {count} ] || {{ echo '{message}' >&2; return 1; }}"
    );
    let calls = run("postinst", &["configure", "0.3.0-1"], &onemac);
    (
        calls
            .lines()
            .filter(|call| *call == "onemac restart")
            .count(),
        calls.matches("systemctl --no-block restart").count(),
    )
}

#[test]
fn upgrade_waits_for_a_role_hook() {
    let message =
        "a role hook is running, and a restart would kill it; try again when it has finished";
    assert_eq!(upgrade(2, message), (3, 0));
    assert_eq!(upgrade(1000, message), (70, 0));
}

#[test]
fn upgrade_restarts_the_unit_only_on_the_agents_advice() {
    assert_eq!(upgrade(1, "the log destination is blocked"), (1, 0));
    assert_eq!(upgrade(1, "Run `systemctl restart onemac` instead"), (1, 1));
}

#[test]
fn refused_upgrade_is_not_answered_with_systemctl() {
    let onemac = "[ $1 != restart ] || { echo 'the config is rejected' >&2; return 1; }";
    let rpm = rpm_script("%post", "%preun").replace("nmcli", ":");
    let restarts_unit = |line: &str| line.contains("systemctl") && line.contains("restart");

    for output in [
        run("postinst", &["configure", "0.12.0-1"], onemac),
        run_text(&rpm, &["2"], onemac),
    ] {
        assert!(!output.lines().any(restarts_unit), "{output}");
        assert!(output.contains("the config is rejected"), "{output}");
        assert!(output.contains("onemac@dmz is still running"), "{output}");
    }
}

/// Returns a stand-in whose agents use `file`, and for which `onemac check` exits with `check_code`.
/// Only the agent `dmz` refuses to restart.
fn refusing_instance(file: &str, check_code: u8) -> String {
    format!(
        r#"case $* in
        'status --json'*) echo '    "config": "{file}",' ;;
        restart*@dmz) echo 'this host is not serving' >&2; return 1 ;;
        check*) echo 'unknown key' >&2; return {check_code} ;;
        esac"#
    )
}

const POSTINST: &str = include_str!("../debian/postinst");
const EXISTING_FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml");

#[test]
fn rejected_config_of_one_agent_fails_the_upgrade_after_the_others_have_restarted() {
    let onemac = refusing_instance(EXISTING_FILE, 2);

    let output = run_expecting(1, POSTINST, &["configure", "0.12.0-1"], &onemac);
    assert!(output.lines().any(|call| call == "onemac restart"));
    assert!(output.contains("unknown key"), "{output}");
    assert!(output.contains("dpkg --configure -a"), "{output}");

    let rpm = rpm_script("%post", "%preun").replace("nmcli", ":");
    let output = run_expecting(1, &rpm, &["2"], &onemac);
    assert!(output.contains("unknown key"), "{output}");
}

#[test]
fn other_refusals_do_not_fail_the_upgrade() {
    let rpm = rpm_script("%post", "%preun").replace("nmcli", ":");
    for onemac in [
        refusing_instance(EXISTING_FILE, 0),
        refusing_instance("/in/a/container.yaml", 2),
    ] {
        run_text(POSTINST, &["configure", "0.12.0-1"], &onemac);
        run_text(&rpm, &["2"], &onemac);
    }
}

/// A failure there would leave the package needing a reinstallation.
#[test]
fn undoing_an_upgrade_does_not_fail() {
    let onemac = refusing_instance(EXISTING_FILE, 2);
    run_text(POSTINST, &["abort-upgrade", "0.14.0-1"], &onemac);
}

#[test]
fn first_installation_next_to_keepalived_leaves_the_unit_disabled() {
    assert!(run("postinst", &["configure", ""], "false").contains("deb_systemd_helper disable"));
    assert!(
        !run("postinst", &["configure", "0.3.0-1"], "false").contains("deb_systemd_helper disable")
    );
}

#[test]
fn removal_leaves_an_agent_in_a_container_alone() {
    let calls = run("prerm", &["remove"], "echo '  \"pid\": 1,'");
    assert!(
        !calls.contains("kill") && !calls.contains("onemac clean"),
        "{calls}"
    );
    assert!(run("prerm", &["remove"], "return 3").contains("onemac clean"));
}

#[test]
fn only_a_first_installation_that_needs_it_reloads_networkd() {
    let is_needed = "[ $1 = networkd-needs-reload ]";
    let calls = run("postinst", &["configure", ""], is_needed);
    assert!(calls.find("networkctl reload").unwrap() < calls.find("daemon-reload").unwrap());

    assert!(!run("postinst", &["configure", ""], "false").contains("networkctl"));
    assert!(!run("postinst", &["configure", "0.5.0-1"], is_needed).contains("networkctl"));
}

/// Each file is a path such as `etc/10-a.network`, and what follows its `[Match]` line.
fn networkd_needs_reload(files: &[(&str, &str)]) -> bool {
    let root = tempfile::tempdir().unwrap();
    let ours = (
        "lib/05-onemac.network",
        "Name=onemac*\n[Link]\nUnmanaged=yes",
    );
    for (path, text) in files.iter().chain([&ours]) {
        let path = root.path().join(path.replacen('/', "/systemd/network/", 1));
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, format!("[Match]\n{text}")).unwrap();
    }

    let script = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../packaging/networkd-needs-reload"
    );
    let output = Command::new(script).arg(root.path()).output().unwrap();
    assert!(output.stderr.is_empty(), "{output:?}");
    output.status.success()
}

#[test]
fn networkd_needs_a_reload_if_a_file_matches_our_interface() {
    for (text, expected) in [
        ("Name=eth0", false),
        ("Name=en* eth?\n#Name=*", false),
        ("PermanentMACAddress=02:00:00:00:00:01", false),
        ("Type=ether\nKind=!*", false),
        ("Name=*\nDriver=virtio_net", false),
        ("Name=!lo onemac*", false),
        ("Name=*\n[Link]\nUnmanaged=yes", false),
        ("[Network]\nDHCP=yes", false),
        ("Name=*", true),
        ("Name = eth0 \\\n \"[!e]*\"", true),
        ("Name=o*\nName=eth0", true),
        ("Type=ether\nName=!veth*", true),
        ("Virtualization=vm", true),
    ] {
        assert_eq!(
            networkd_needs_reload(&[("run/10-a.network", text)]),
            expected,
            "{text}"
        );
    }
}

#[test]
fn networkd_files_override_each_other() {
    let catch_all = ("lib/90-all.network", "Name=*");
    assert!(networkd_needs_reload(&[
        catch_all,
        ("etc/10-a.network", "Name=eth0")
    ]));
    for other in [
        ("etc/90-all.network", "Name=eth0"),
        ("etc/90-all.network.d/a.conf", "Name=\nName=eth0"),
        ("run/10-a.network", "Kind=macvlan\n[Link]\nUnmanaged=true"),
    ] {
        assert!(!networkd_needs_reload(&[catch_all, other]), "{other:?}");
    }
}
