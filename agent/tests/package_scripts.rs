//! Runs the Debian package's maintainer scripts against stand-ins for `onemac` and systemd.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::fs;
use std::path::Path;
use std::process::Command;

/// Runs a script with `/run` moved to a temporary directory. `onemac` is the body of a shell
/// function. Returns the calls that the script made.
fn run(script: &str, arguments: &[&str], onemac: &str) -> String {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().display();
    for name in ["run/systemd/system", "run/onemac"] {
        fs::create_dir_all(dir.path().join(name)).unwrap();
    }
    let text = fs::read_to_string(
        Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("debian")
            .join(script),
    )
    .unwrap();
    let text = text
        .replace("/run/", &format!("{root}/run/"))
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
        .args(["-c", &(stand_ins + &text), script])
        .args(arguments)
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    fs::read_to_string(dir.path().join("calls")).unwrap()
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
        calls.matches("onemac restart").count(),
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
