//! Black-box tests of the CLI, covering exit codes, messages, and commands that need neither root
//! nor a running agent.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on ends")]

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use serde_json::Value;

const SECRET: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";

/// A temporary directory with a config file and its secret. It is deleted when dropped.
struct Dir(tempfile::TempDir);

impl Dir {
    fn new() -> Self {
        let dir = Dir(tempfile::tempdir().unwrap());
        dir.write("secret.key", SECRET, 0o600);
        dir.write("cluster.yaml", &config(), 0o644);
        dir
    }

    fn write(&self, name: &str, text: &str, mode: u32) -> String {
        let file = self.0.path().join(name);
        fs::write(&file, text).unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(mode)).unwrap();
        file.display().to_string()
    }

    fn file(&self, name: &str) -> String {
        self.0.path().join(name).display().to_string()
    }
}

fn config() -> String {
    let host = |i| format!("  - {{ name: ns{i}, gossip: 192.0.2.1{i}:7946, interface: eth0 }}\n");
    let hosts: String = (1..=4).map(host).collect();
    format!(
        "cluster: t\nsecret_file: secret.key\nvips: [192.0.2.53, \"2001:db8::53\"]\nhosts:\n{hosts}"
    )
}

fn onemac(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_onemac"))
        .args(args)
        .output()
        .unwrap()
}

fn run_ok(args: &[&str]) -> String {
    let out = onemac(args);
    assert!(
        out.status.success(),
        "{args:?}: {}",
        String::from_utf8_lossy(&out.stderr)
    );
    String::from_utf8(out.stdout).unwrap()
}

fn run_err(code: i32, args: &[&str]) -> String {
    let out = onemac(args);
    let message = String::from_utf8(out.stderr).unwrap();
    assert_eq!(out.status.code(), Some(code), "{args:?}: {message}");
    message
}

fn json(args: &[&str]) -> Value {
    serde_json::from_str(&run_ok(args)).unwrap()
}

#[test]
fn check_accepts_valid_config_and_reports_all_errors() {
    let dir = Dir::new();
    assert!(run_ok(&["check", &dir.file("cluster.yaml")]).contains("cluster t, 4 hosts"));
    let wrong = dir.write(
        "bad.yaml",
        &config().replace("cluster: t", "cluster: T!\nslises: 7"),
        0o644,
    );
    let message = run_err(2, &["check", &wrong]);
    // Each line starts with the location, in the format that editors parse.
    for place in ["1:10: ", "2:1: "] {
        assert!(
            message
                .lines()
                .any(|line| line.starts_with(&format!("{wrong}:{place}"))),
            "{message}"
        );
    }
    assert!(
        message.contains("`slices`"),
        "the nearest right name: {message}"
    );
    assert!(run_err(2, &["check", &dir.file("none.yaml")]).contains("none.yaml"));
}

#[test]
fn check_refuses_keys_without_effect_as_run_does() {
    let file = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/config/tests/broken/330-keys-without-effect.yaml"
    );
    let dir = Dir::new();

    let refusal = run_err(2, &["check", file]);
    let errors = refusal.lines().filter(|line| line.starts_with(file));
    assert_eq!(errors.count(), 4, "{refusal}");

    let log = run_err(2, &["run", "--config", file, "--run-dir", &dir.file("run")]);
    assert!(log.contains(&refusal), "{log}");
}

#[test]
fn check_accepts_utf16_and_locates_invalid_bytes() {
    let dir = Dir::new();
    let file = dir.file("cluster.yaml");
    let utf16 = format!("\u{feff}{}", config())
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect::<Vec<u8>>();
    fs::write(&file, utf16).unwrap();
    run_ok(&["check", &file]);
    fs::write(&file, [b"# caf\xe9\n", config().as_bytes()].concat()).unwrap();
    assert!(run_err(2, &["check", &file]).starts_with(&format!("{file}:1:6: ")));
}

#[test]
fn full_disk_fails_without_panicking() {
    let dir = Dir::new();
    let file = dir.file("cluster.yaml");
    for args in [
        &["plan", &file, "--host", "ns1"][..],
        &["check", &file],
        &["keygen"],
        &["completions", "bash"],
    ] {
        let full = fs::OpenOptions::new()
            .write(true)
            .open("/dev/full")
            .unwrap();
        let out = Command::new(env!("CARGO_BIN_EXE_onemac"))
            .args(args)
            .stdout(full)
            .output()
            .unwrap();
        let message = String::from_utf8(out.stderr).unwrap();
        assert_eq!(
            (out.status.code(), message.lines().count()),
            (Some(1), 1),
            "{args:?}: {message}"
        );
    }
}

#[test]
fn realserver_plan_works_on_any_machine() {
    let dir = Dir::new();
    let backends = "{ method: direct, servers: [{ address: local }, { address: 192.0.2.21 }] }";
    let services =
        format!("services: [{{ name: mail, ports: [25], backends: {backends} }}]\nhosts:");
    let file = dir.write(
        "cluster.yaml",
        &config().replace("hosts:", &services),
        0o644,
    );
    let out = onemac(&["realserver", "plan", &file, "--service", "mail"]);
    let (plan, note) = (
        String::from_utf8_lossy(&out.stdout),
        String::from_utf8_lossy(&out.stderr),
    );
    assert!(
        out.status.success() && plan.contains("ip address add 192.0.2.53/32 dev lo"),
        "{plan}{note}"
    );
    assert!(note.contains("192.0.2.21"), "{note}");
    run_err(
        2,
        &[
            "realserver",
            "plan",
            &file,
            "--service",
            "mail",
            "--server",
            "192.0.2.99",
        ],
    );
}

#[test]
fn unsupported_setting_is_rejected_by_name() {
    let dir = Dir::new();
    let file = dir.write(
        "m.yaml",
        &config().replace("hosts:", "services: [{ name: default, mode: off }]\nhosts:"),
        0o644,
    );
    let plan = vec!["plan", &file, "--host", "ns1"];
    for args in [
        vec!["check", &file],
        plan,
        vec!["run", "--config", &file, "--host", "ns1"],
    ] {
        assert!(run_err(2, &args).contains("`mode`: `default` also answers"));
    }
}

#[test]
fn plans_assign_every_slice_exactly_once() {
    let dir = Dir::new();
    let file = dir.file("cluster.yaml");
    for alive in ["ns1,ns2,ns3,ns4", "ns1,ns3,ns4", "ns3"] {
        let mut owned = Vec::new();
        for host in ["ns1", "ns2", "ns3", "ns4"] {
            let plan = json(&["plan", &file, "--host", host, "--alive", alive, "--json"]);
            let mine: Vec<u64> = plan["owned"]
                .as_array()
                .unwrap()
                .iter()
                .map(|s| s.as_u64().unwrap())
                .collect();
            assert_eq!(mine.is_empty(), !alive.contains(host), "{host} of {alive}");
            owned.extend(mine);
        }
        owned.sort_unstable();
        assert_eq!(owned, (0..1024).collect::<Vec<u64>>(), "{alive}");
    }
}

#[test]
fn owner_agrees_with_the_plan() {
    let dir = Dir::new();
    let file = dir.file("cluster.yaml");
    for client in ["198.51.100.7", "203.0.113.200", "2001:db8:1::99"] {
        for alive in ["ns1,ns2,ns3,ns4", "ns2,ns4"] {
            let owner = json(&[
                "owner", client, "--config", &file, "--alive", alive, "--json",
            ]);
            assert_eq!(
                (&owner["client"], &owner["service"]),
                (&client.into(), &"default".into())
            );
            let host = owner["owner"].as_str().unwrap();
            let plan = json(&["plan", &file, "--host", host, "--alive", alive, "--json"]);
            assert!(
                plan["owned"].as_array().unwrap().contains(&owner["slice"]),
                "{client} {alive}"
            );
        }
    }
    let owner = |client| json(&["owner", client, "--config", &file, "--json"]);
    assert_eq!(
        owner("::ffff:198.51.100.7"),
        owner("198.51.100.7"),
        "as a log of a server for both families has it"
    );
    assert_eq!(
        owner("fe80::1%eth0"),
        owner("fe80::1"),
        "as ip and ping have it"
    );
    assert!(run_err(2, &["owner", "192.0.2.1:53", "--config", &file]).contains("without a port"));
    assert!(
        run_err(
            2,
            &["owner", "192.0.2.1", "--config", &file, "--service", "web"]
        )
        .contains("default")
    );
    assert!(run_err(2, &["owner", "not-an-address", "--config", &file]).contains("not-an-address"));
    assert!(
        run_err(
            2,
            &["owner", "192.0.2.1", "--config", &file, "--alive", "ns9"]
        )
        .contains("ns1, ns2")
    );
    run_ok(&[
        "owner",
        "192.0.2.1",
        "--config",
        &file,
        "--alive",
        "ns1, ns2",
    ]);
}

#[test]
fn spare_with_weight_0_serves_only_as_last_resort() {
    let dir = Dir::new();
    let text = config().replace("name: ns4,", "name: ns4, weight: 0,");
    let file = dir.write("spare.yaml", &text, 0o644);

    for (alive, expected_owner, spare_slices) in [("ns1,ns4", "ns1", 0), ("ns4", "ns4", 1024)] {
        let owner = json(&[
            "owner",
            "192.0.2.1",
            "--config",
            &file,
            "--alive",
            alive,
            "--json",
        ]);
        assert_eq!(owner["owner"], expected_owner, "{alive}");

        let plan = json(&["plan", &file, "--host", "ns4", "--alive", alive, "--json"]);
        assert_eq!(
            plan["owned"].as_array().unwrap().len(),
            spare_slices,
            "{alive}"
        );
    }
}

#[test]
fn plan_warns_but_succeeds_without_secret() {
    let dir = Dir::new();
    fs::remove_file(dir.file("secret.key")).unwrap();
    let out = onemac(&["plan", &dir.file("cluster.yaml"), "--host", "ns1"]);
    assert!(out.status.success());
    assert!(String::from_utf8_lossy(&out.stderr).contains("onemac keygen"));
    assert!(
        run_err(
            2,
            &["owner", "192.0.2.1", "--config", &dir.file("cluster.yaml")]
        )
        .contains("secret.key")
    );
}

#[test]
fn rejects_secret_readable_by_others() {
    let dir = Dir::new();
    dir.write("secret.key", SECRET, 0o640);
    let message = run_err(
        2,
        &[
            "run",
            "--config",
            &dir.file("cluster.yaml"),
            "--host",
            "ns1",
        ],
    );
    assert!(
        message.contains("chmod 600") && message.contains("0640"),
        "{message}"
    );
    let checked = onemac(&["check", &dir.file("cluster.yaml")]);
    assert!(
        checked.status.success() && String::from_utf8_lossy(&checked.stderr).contains("chmod 600")
    );
    dir.write("secret.key", "too short", 0o600);
    let message = run_err(
        2,
        &[
            "run",
            "--config",
            &dir.file("cluster.yaml"),
            "--host",
            "ns1",
        ],
    );
    assert!(message.contains("64 hex digits"), "{message}");
}

#[test]
fn keygen_writes_private_file_and_never_overwrites() {
    let dir = Dir::new();
    let printed = run_ok(&["keygen"]);
    assert_eq!(printed.trim().len(), 64);
    assert_ne!(printed, run_ok(&["keygen"]));
    let file = dir.file("new.key");
    run_ok(&["keygen", &file]);
    assert_eq!(
        fs::metadata(&file).unwrap().permissions().mode() & 0o777,
        0o600
    );
    let before = fs::read(&file).unwrap();
    assert!(run_err(1, &["keygen", &file]).contains("not overwritten"));
    assert_eq!(fs::read(&file).unwrap(), before);
    // Test the secret rotation commands.
    let one = fs::read_to_string(&file).unwrap();
    assert!(run_err(1, &["keygen", "--drop", &file]).contains("one secret"));
    assert!(run_ok(&["keygen", "--add", &file]).contains("onemac reload"));
    let two = fs::read_to_string(&file).unwrap();
    assert!(two.ends_with(&one) && two.contains("\nseed "), "{two}");
    assert_eq!(
        fs::metadata(&file).unwrap().permissions().mode() & 0o777,
        0o600
    );
    assert!(run_err(1, &["keygen", "--add", &file]).contains("already contains two secrets"));
    assert!(run_ok(&["keygen", "--drop", &file]).contains("onemac reload"));
    let after = fs::read_to_string(&file).unwrap();
    assert!(
        !after.contains(one.trim()) && after.contains("\nseed "),
        "{after}"
    );
    run_err(2, &["keygen", "--add", &file, "--drop", &file]);
    run_err(2, &["keygen", &file, "--add", &file]);
}

#[test]
fn queries_exit_with_code_3_without_agent() {
    let dir = Dir::new();
    let run_dir = dir.0.path().display().to_string();
    for question in [
        &["status"][..],
        &["status", "--json"],
        &["slices"],
        &["owner", "192.0.2.1"],
        &["doctor"],
        &["top"],
    ] {
        let args = [question, &["--run-dir", &run_dir]].concat();
        assert!(run_err(3, &args).contains("no agent"), "{args:?}");
    }
}

/// An agent re-executes its binary on restart, which can happen just after a command has connected.
#[test]
fn reports_error_when_agent_closes_connection() {
    let dir = Dir::new();
    let socket = UnixListener::bind(dir.file("control.sock")).unwrap();
    std::thread::spawn(move || socket.incoming().for_each(drop));
    for _ in 0..100 {
        let said = run_err(1, &["status", "--run-dir", &dir.file("")]);
        assert!(
            said.contains("the connection to the agent was lost"),
            "{said}"
        );
    }
}

#[test]
fn explain_lists_and_explains_every_code() {
    let list = run_ok(&["explain"]);
    let codes: Vec<&str> = list
        .lines()
        .filter_map(|line| line.strip_prefix("  ")?.split(' ').next())
        .collect();
    assert!(
        codes.contains(&"gateway-unreachable") && codes.len() > 50,
        "{list}"
    );
    for code in codes {
        let text = run_ok(&["explain", code]);
        assert!(
            text.starts_with(&format!("{code}: ")) && text.contains("\nWhat to do: "),
            "{text}"
        );
    }
    assert_eq!(
        run_ok(&["explain", "[host-down]"]),
        run_ok(&["explain", "host-down"])
    );
    assert!(run_err(2, &["explain", "gateway"]).contains("gateway-unreachable"));
    assert!(run_err(2, &["explain", "no-such-code"]).contains("`onemac explain`"));
    assert!(complete(&["explain", "host-d"]).contains("host-down"));
}

#[test]
fn schema_describes_the_config_keys() {
    let schema = json(&["schema"]);
    assert!(
        ["cluster", "vips", "hosts"]
            .iter()
            .all(|key| schema["properties"][key].is_object()),
        "{schema}"
    );
}

#[test]
fn invalid_usage_exits_with_code_2() {
    for args in [
        &["sttus"][..],
        &["plan"],
        &["owner", "192.0.2.1", "--alive", "ns1"],
        &[],
    ] {
        run_err(2, args);
    }
    let dir = Dir::new();
    assert!(
        run_err(2, &["plan", &dir.file("cluster.yaml"), "--host", "ns9"])
            .contains("ns1, ns2, ns3, ns4")
    );
}

#[test]
fn import_produces_valid_config_and_reports_omissions() {
    let dir = Dir::new();
    let table = "-A -t 192.0.2.80:80 -s rr\n-a -t 192.0.2.80:80 -r 10.0.0.1:80 -g -w 1\n";
    let whole = dir.write("whole.rules", table, 0o644);
    let config = dir.write("whole.yaml", &run_ok(&["import", "ipvsadm", &whole]), 0o644);
    assert!(run_err(2, &["check", &config]).contains("could not find this host's own IP address"));
    let filled = fs::read_to_string(&config)
        .unwrap()
        .replace("ADDRESS-OF-director", "192.0.2.1");
    assert!(run_ok(&["check", &dir.write("filled.yaml", &filled, 0o644)]).contains("1 VIP,"));
    let part = dir.write("part.rules", &format!("{table}--set 900 120 300\n"), 0o644);
    let out = onemac(&["import", "ipvsadm", &part]);
    let text = String::from_utf8_lossy(&out.stdout);
    let (notes, rest): (String, String) = text
        .split_inclusive('\n')
        .partition(|line| line.contains("differs: "));
    assert_eq!(
        (out.status.code(), notes.lines().count(), rest),
        (Some(1), 1, fs::read_to_string(&config).unwrap())
    );
    assert!(String::from_utf8_lossy(&out.stderr).contains("part.rules:3: the timeouts"));
    assert!(run_err(2, &["import", "keepalived", &part]).contains("part.rules:"));
    assert!(run_err(2, &["import", "ipvsadm", &dir.file("none")]).contains("none"));
}

#[test]
fn import_escapes_control_characters_of_its_input() {
    let dir = Dir::new();
    let marker = "x\u{1b}c\u{9b}\u{202e}\u{7}";
    let server =
        "virtual_server 192.0.2.80 80 {\n protocol TCP\n real_server 192.0.2.21 80 {\n}\n}";
    let looping = format!("include {}\n", dir.file(marker));
    dir.write(marker, &looping, 0o644);

    for (program, text) in [
        ("keepalived", format!("{marker}\n{server}\n")),
        ("keepalived", server.replace("TCP", marker)),
        ("keepalived", format!("virtual_server {marker} 80 {{\n}}\n")),
        (
            "keepalived",
            format!("include {marker}-missing\n{server}\n"),
        ),
        ("keepalived", looping),
        ("ipvsadm", format!("-A -t {marker}:80\n")),
    ] {
        let output = onemac(&["import", program, &dir.write("input", &text, 0o644)]);
        let notes = String::from_utf8(output.stderr).unwrap();
        assert!(notes.contains(r"x\u{1b}c"), "{text:?}: {notes:?}");

        let printed = notes + &String::from_utf8(output.stdout).unwrap();
        let is_raw = |c: char| (c.is_control() && c != '\n') || c == '\u{202e}';
        assert!(!printed.contains(is_raw), "{text:?}: {printed:?}");
    }
}

/// Returns the shell completions for these words, where the last word is the one being typed.
fn complete(words: &[&str]) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_onemac"));
    command
        .env("ONEMAC_COMPLETE", "bash")
        .env("_CLAP_IFS", "\n")
        .args(["--", "onemac"])
        .args(words);
    let out = command
        .env("_CLAP_COMPLETE_INDEX", words.len().to_string())
        .output()
        .unwrap();
    assert!(
        out.status.success(),
        "{}",
        String::from_utf8_lossy(&out.stderr)
    );
    String::from_utf8(out.stdout).unwrap()
}

#[test]
fn completions_offer_hosts_and_services() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../examples/first.yaml")
        .display()
        .to_string();
    let config = fs::read_to_string(&file).unwrap();
    let hosts = complete(&["plan", &file, "--host", ""]);
    assert!(
        hosts.lines().count() >= 2 && hosts.lines().all(|name| config.contains(name)),
        "{hosts}"
    );
    let services = complete(&["owner", "192.0.2.1", "--config", &file, "--service", ""]);
    assert!(
        !services.is_empty() && services.lines().all(|name| config.contains(name)),
        "{services}"
    );
    assert!(run_ok(&["completions", "bash"]).contains("ONEMAC_COMPLETE"));
}

#[test]
fn help_manual_and_completions_cover_every_command() {
    let help = run_ok(&["--help"]);
    let manual = run_ok(&["man"]);
    let offered = complete(&[""]);
    let listed = help
        .lines()
        .skip_while(|line| *line != "Everyday commands:")
        .take_while(|line| *line != "Options:");
    let of = |line: &str| {
        line.strip_prefix("  ")
            .filter(|rest| !rest.starts_with(' '))?
            .split(' ')
            .next()
            .map(String::from)
    };
    let commands: Vec<String> = listed
        .filter_map(of)
        .filter(|command| command != "help")
        .collect();
    assert!(commands.len() > 15, "{help}");
    let pages = Dir::new();
    run_ok(&["man", "--to", &pages.0.path().display().to_string()]);
    for command in &commands {
        for (name, text) in [("manual", &manual), ("completions", &offered)] {
            assert!(
                text.contains(command.as_str()),
                "{name} does not know {command}"
            );
        }
        run_ok(&[command, "--help"]);
        let page = run_ok(&["man", command]);
        assert!(page.contains(&format!("onemac {command}")), "{page}");
        assert_eq!(
            page,
            fs::read_to_string(pages.0.path().join(format!("onemac-{command}.8"))).unwrap()
        );
    }
    assert_eq!(
        manual,
        fs::read_to_string(pages.0.path().join("onemac.8")).unwrap()
    );
    for (command, words) in [
        ("backend", "add"),
        ("realserver", "plan"),
        ("import", "keepalived"),
    ] {
        let page =
            fs::read_to_string(pages.0.path().join(format!("onemac-{command}-{words}.8"))).unwrap();
        assert_eq!(page, run_ok(&["man", command, words]));
    }
    run_err(2, &["man", "drian"]);
    run_err(2, &["man", "backend", "ad"]);
    assert!(help.contains(
        "Exit codes: 0 success, 1 failure, 2 invalid usage or configuration, 3 no agent"
    ));
}

/// Returns the config files in `examples` and its folders. Other YAML files there end in `.yml`.
fn example_configs() -> Vec<PathBuf> {
    let mut pending = vec![Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples")];
    let mut configs = Vec::new();
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            pending.extend(
                fs::read_dir(path)
                    .unwrap()
                    .map(|entry| entry.unwrap().path()),
            );
        } else if path.extension() == Some("yaml".as_ref()) {
            configs.push(path);
        }
    }

    assert!(configs.len() >= 20, "{configs:?}");
    configs
}

#[test]
fn examples_have_a_health_check_and_get_no_note() {
    let dir = Dir::new();
    for example in example_configs() {
        let text = fs::read_to_string(&example).unwrap();
        let shown = example.display();

        // `check` does not ask for a health check if there is only one host.
        let config = onemac_config::parse("example.yaml", &text).unwrap();
        assert!(
            config.to_yaml().contains("check:"),
            "{shown} has no health check"
        );

        // The copy has a secret file next to it.
        let out = onemac(&["check", &dir.write("example.yaml", &text, 0o644)]);
        let output = String::from_utf8([out.stdout, out.stderr].concat()).unwrap();
        assert!(
            out.status.success() && !output.contains("note:"),
            "{shown}: {output}"
        );
    }
}

#[test]
fn examples_can_be_planned() {
    for file in example_configs() {
        let file = file.display().to_string();
        let names = json(&["plan", &file, "--host", &first_host(&file), "--json"])["alive"].clone();
        for host in names.as_array().unwrap() {
            run_ok(&["plan", &file, "--host", host.as_str().unwrap()]);
        }
    }
}

fn first_host(file: &str) -> String {
    let text = fs::read_to_string(file).unwrap();
    let after = text
        .split("\nhosts:")
        .nth(1)
        .unwrap()
        .split("name:")
        .nth(1)
        .unwrap();
    after
        .split([',', '\n', '}', '#'])
        .next()
        .unwrap()
        .trim()
        .to_string()
}
